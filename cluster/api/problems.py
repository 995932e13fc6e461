"""The kinds of problems: every refusal that the HTTP API can give.

Handlers raise them as `ProblemError` (`cluster/service/problems.py`) with the details of the single case. The client
reports them by their code. `docs/reference/problems/` is generated from this module.
"""

from __future__ import annotations

from dataclasses import dataclass

from trimaran.errors import Outcome
from trimaran.hints import command_line


@dataclass(frozen=True, slots=True)
class Kind:
    code: str
    status: int  # of HTTP
    title: str
    about: str  # the cause
    advice: str  # what the caller can do next
    outcome: Outcome = "definite"  # whether the request certainly had no effect, or may have had one
    retry: bool = False  # whether the same request can succeed later, or at another node

    @property
    def type(self) -> str:
        return f"/problems/{self.code}"


UNAUTHENTICATED = Kind(
    "unauthenticated",
    401,
    "Not signed in",
    "The request has no session, or the session is malformed, has expired, or was ended by signing out or by a "
    "change of password.",
    f"Sign in again: `{command_line('login', 'USER')}`.",
)
BAD_CREDENTIALS = Kind(
    "bad-credentials",
    401,
    "Wrong user or password",
    "No user has this name and this password. The answer does not say which of the two is wrong.",
    f"Check both. Without an account yet, make one: `{command_line('register', 'USER')}`.",
)
DENIED = Kind(
    "denied",
    403,
    "Not allowed",
    "The caller is not a member of the group, or does not have the role that the request needs. For a group that "
    "does not exist, the answer is the same.",
    f"Ask to join (`{command_line('group join', 'GROUP')}`), or ask an admin of the group.",
)
OPERATORS_ONLY = Kind(
    "operators-only",
    403,
    "For operators only",
    "The request needs an operator's client certificate, which each tracker has in its data folder. No account can "
    "become an operator.",
    "Run the command on the tracker's computer, or with the operator's certificate.",
)
NOT_FOUND = Kind(
    "not-found",
    404,
    "Not found",
    "The group, file, user or peer in the request does not exist, or no longer exists.",
    f"See what there is: `{command_line('group list')}`, `{command_line('ls', 'GROUP')}`, `{command_line('member list', 'GROUP')}`.",
)
NO_SUCH_ROUTE = Kind(
    "no-such-route",
    404,
    "No such resource",
    "The API has no resource at this path.",
    "See `/openapi.json` for all paths.",
)
METHOD_NOT_ALLOWED = Kind(
    "method-not-allowed",
    405,
    "Method not allowed",
    "The resource exists, but not with this method. The header `Allow` lists its methods.",
    "See `/openapi.json`.",
)
CONFLICT = Kind(
    "conflict",
    409,
    "Conflict",
    "The request does not fit the present state: for example, the name is taken, or the user is already a member.",
    f"See the present state (`{command_line('ls', 'GROUP')}`, `{command_line('member list', 'GROUP')}`), then decide.",
)
INVALID = Kind(
    "invalid",
    400,
    "Invalid request",
    "A field of the body, a parameter or a header is not valid. `field` names it.",
    "Correct the field, and send the request again with a new Idempotency-Key.",
)
UNSUPPORTED_MEDIA_TYPE = Kind(
    "unsupported-media-type",
    415,
    "Not JSON",
    "A body must be JSON, sent with `Content-Type: application/json` and without compression.",
    "Set the header.",
)
TOO_LARGE = Kind(
    "too-large",
    413,
    "Too large",
    "The body is larger than this route accepts.",
    "Send less at once. An announcement can be split.",
)
TOO_SLOW = Kind(
    "too-slow",
    408,
    "Too slow",
    "The body did not arrive in time. Nothing was done.",
    "Send the request again.",
    retry=True,
)
OVER_LIMIT = Kind(
    "over-limit",
    422,
    "Over a limit",
    "The request would exceed one of the documented limits. `field` names what is too large or too many.",
    "Remove something first, or ask an operator.",
)
REQUEST_MISMATCH = Kind(
    "request-mismatch",
    422,
    "Idempotency-Key used twice",
    "The caller has already used this Idempotency-Key for another request. Nothing was done.",
    "Use a new UUIDv7 for every new request, and the same one only to repeat it.",
)
REQUEST_TOO_OLD = Kind(
    "request-too-old",
    409,
    "Request too old",
    "The cluster no longer keeps the answers to requests as old as this Idempotency-Key. It did not execute the "
    "request now, but may have done so earlier.",
    "Look at the present state. If the change is missing, send it as a new request.",
    outcome="indefinite",
)
HISTORY_GONE = Kind(
    "history-gone",
    410,
    "History no longer kept",
    "The node cannot send all events after this revision. They are older than the kept history, or too many, or "
    "the cluster was restored from a backup that is older than the revision.",
    "List the resources again, then watch from the revision of that answer.",
)
RATE_LIMITED = Kind(
    "rate-limited",
    429,
    "Too many attempts",
    "There were too many failed sign-ins, or too many wrong links, for this account or from this address. Or this user "
    "made too many changes, or too many accounts were made from this address.",
    "Wait for `retry_after_seconds`.",
    retry=True,
)
UNAVAILABLE = Kind(
    "unavailable",
    503,
    "Cluster unavailable",
    "The node cannot reach a majority of the cluster now, knows no leader, or is stopping. Nothing was done.",
    "Try another node, or try again in a moment.",
    retry=True,
)
OVERLOADED = Kind(
    "overloaded",
    503,
    "Overloaded",
    "Too many requests are waiting at this node. Nothing was done.",
    "Try again after `retry_after_seconds`, or try another node.",
    retry=True,
)
DISK_FULL = Kind(
    "disk-full",
    503,
    "Disk full",
    "The disk of the leader, or of a majority of the nodes, is full, so the cluster refuses writes. Earlier "
    "writes are kept. Nothing was done.",
    "Make room on the tracker's disk. Writes then work again without a restart.",
    retry=True,
)
BEHIND = Kind(
    "behind",
    503,
    "Node is behind",
    "This node has not yet reached the revision in `min_revision`.",
    "Try another node, or try again in a moment.",
    retry=True,
)
OUTCOME_UNKNOWN = Kind(
    "outcome-unknown",
    504,
    "Outcome unknown",
    "The cluster did not confirm the change in time. The change may or may not take effect.",
    "Send the same request with the same Idempotency-Key, to any node. It takes effect at most once, and gets the "
    "first answer.",
    outcome="indefinite",
    retry=True,
)
UNSUPPORTED = Kind(
    "unsupported",
    501,
    "Not supported",
    "This cluster cannot carry out the request: it runs an older version, or was set up without certificates.",
    "Upgrade the nodes, or see the detail.",
)
INTERNAL = Kind(
    "internal",
    500,
    "Unexpected error",
    "The tracker has a defect. The node's log has the details. The change may or may not have taken effect.",
    "Look at the present state. Report the defect with the node's log.",
    outcome="indefinite",
)

KINDS: dict[str, Kind] = {kind.code: kind for kind in list(globals().values()) if isinstance(kind, Kind)}
