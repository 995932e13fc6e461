"""The catalogue of errors that the HTTP API returns as problem details (RFC 9457).

Clients branch on `code`. The error reference in the manual is generated from this module.

A new constant of type `ProblemType` is added to `KINDS` automatically. Mark a kind as "definite" only if the request
cannot have taken effect, because clients report that to the user as a fact.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from cluster.api.types import Problem
from trimaran.errors import Outcome
from trimaran.hints import command_line


@dataclass(frozen=True, slots=True)
class ProblemType:
    code: str
    status: int  # The HTTP status code.
    title: str
    about: str  # The cause.
    advice: str  # The next step for the caller.
    outcome: Outcome = "definite"  # "definite": the request had no effect. "indefinite": it may have had one.
    retry: bool = False  # Whether the same request can succeed later or at another node.

    @property
    def type(self) -> str:
        return f"/problems/{self.code}"

    def document(self, detail: str, **fields: Any) -> Problem:
        """Return a problem document of this type. `fields` are further fields of `Problem`, such as `hint`."""
        return Problem(
            type=self.type,
            title=self.title,
            status=self.status,
            detail=detail,
            outcome=self.outcome,
            code=self.code,
            **fields,
        )


UNAUTHENTICATED = ProblemType(
    "unauthenticated",
    401,
    "Not logged in",
    "The request has no login certificate, or the device is not logged in with that certificate's key.",
    f"Log in again: `{command_line('login', 'USER')}`.",
)
BAD_CREDENTIALS = ProblemType(
    "bad-credentials",
    401,
    "Wrong user or password",
    "The user name or password is wrong. The response does not say which.",
    f"Check both, or create an account: `{command_line('register', 'USER')}`.",
)
DENIED = ProblemType(
    "denied",
    403,
    "Not allowed",
    "The caller is not a member of the group or lacks the required role. A group that does not exist gives the "
    "same error.",
    f"Ask to join (`{command_line('group join', 'GROUP')}`), or ask an admin of the group.",
)
OPERATORS_ONLY = ProblemType(
    "operators-only",
    403,
    "For operators only",
    "The request requires an operator's client certificate. A user account cannot act as an operator.",
    "Run the command on the tracker's device, or with an operator's certificate.",
)
NOT_FOUND = ProblemType(
    "not-found",
    404,
    "Not found",
    "The group, file, user or peer in the request does not exist, or no longer exists.",
    f"List what exists: `{command_line('group list')}`, `{command_line('ls', 'GROUP')}`, `{command_line('member list', 'GROUP')}`.",
)
NO_SUCH_ROUTE = ProblemType(
    "no-such-route",
    404,
    "No such resource",
    "The API has no resource at this path.",
    "See `/openapi.json` for all paths.",
)
METHOD_NOT_ALLOWED = ProblemType(
    "method-not-allowed",
    405,
    "Method not allowed",
    "The resource does not support this method. The `Allow` header lists the supported methods.",
    "See `/openapi.json`.",
)
CONFLICT = ProblemType(
    "conflict",
    409,
    "Conflict",
    "The request conflicts with the current state: for example, the name is taken, or the user is already a member.",
    f"Check the current state: `{command_line('ls', 'GROUP')}`, `{command_line('member list', 'GROUP')}`.",
)
INVALID = ProblemType(
    "invalid",
    400,
    "Invalid request",
    "A field of the body, a parameter or a header is not valid. `field` names it.",
    "Correct the field, and send the request again with a new Idempotency-Key.",
)
UNSUPPORTED_MEDIA_TYPE = ProblemType(
    "unsupported-media-type",
    415,
    "Not JSON",
    "A body must be JSON, sent with `Content-Type: application/json` and without compression.",
    "Set the header.",
)
TOO_LARGE = ProblemType(
    "too-large",
    413,
    "Too large",
    "The body is larger than this route accepts.",
    "Send a smaller request. An announcement can be split.",
)
TOO_SLOW = ProblemType(
    "too-slow",
    408,
    "Too slow",
    "The body did not arrive in time. Nothing was done.",
    "Send the request again.",
    retry=True,
)
OVER_LIMIT = ProblemType(
    "over-limit",
    422,
    "Over a limit",
    "The request would exceed one of the documented limits. `field` names the limit.",
    "Remove something first, or ask an operator.",
)
REQUEST_MISMATCH = ProblemType(
    "request-mismatch",
    422,
    "Idempotency-Key used twice",
    "The caller has already used this Idempotency-Key for another request. Nothing was done.",
    "Use a new UUIDv7 for every new request, and reuse it only for retries.",
)
REQUEST_TOO_OLD = ProblemType(
    "request-too-old",
    409,
    "Request too old",
    "This Idempotency-Key is older than the cluster's idempotency cache. The request was not executed now, but "
    "may have been executed earlier.",
    "Check the current state. If the change is missing, send it as a new request.",
    outcome="indefinite",
)
HISTORY_GONE = ProblemType(
    "history-gone",
    410,
    "History no longer kept",
    "The node cannot replay the events after this revision. They have been compacted or are too many, or the "
    "cluster was restored from an older backup.",
    "List the resources again, then watch from the revision of that response.",
)
RATE_LIMITED = ProblemType(
    "rate-limited",
    429,
    "Too many attempts",
    "This account or address exceeded a rate limit on failed logins, invalid links, changes or new accounts.",
    "Wait for `retry_after_seconds`.",
    retry=True,
)
UNAVAILABLE = ProblemType(
    "unavailable",
    503,
    "Cluster unavailable",
    "The node has no quorum, has no leader, or is stopping. Nothing was done.",
    "Try another node, or try again in a moment.",
    retry=True,
)
OVERLOADED = ProblemType(
    "overloaded",
    503,
    "Overloaded",
    "Too many requests are waiting at this node. Nothing was done.",
    "Try again after `retry_after_seconds`, or try another node.",
    retry=True,
)
DISK_FULL = ProblemType(
    "disk-full",
    503,
    "Disk full",
    "The disk of the leader, or of a majority of the nodes, is full, so the cluster rejects writes. Earlier "
    "writes are kept. Nothing was done.",
    "Free up space on the tracker's disk. Writes resume without a restart.",
    retry=True,
)
BEHIND = ProblemType(
    "behind",
    503,
    "Node is behind",
    "This node has not yet reached the revision in `min_revision`.",
    "Try another node, or try again in a moment.",
    retry=True,
)
ROLLED_BACK = ProblemType(
    "rolled-back",
    503,
    "Trackers have gone back in time",
    "The cluster's history lacks the position in the `Trimaran-Position` header, because the data directories were "
    "replaced by earlier copies. Nothing was done.",
    f"An operator must stop all trackers, and then run this on one of them: {command_line('tracker restore', 'DIR')}",
)
OUTCOME_UNKNOWN = ProblemType(
    "outcome-unknown",
    504,
    "Outcome unknown",
    "The cluster did not confirm the change in time. The change may or may not take effect.",
    "Send the same request with the same Idempotency-Key, to any node. It takes effect at most once, and gets the "
    "original response.",
    outcome="indefinite",
    retry=True,
)
UNSUPPORTED = ProblemType(
    "unsupported",
    501,
    "Not supported",
    "This cluster does not support the request: it runs an older version, or its relay is disabled.",
    "Upgrade the nodes, or see the detail.",
)
# After a 5xx status, a client would try the other nodes, and could report the lost quorum of an outdated one instead.
UPGRADE_NEEDED = ProblemType(
    "upgrade-needed",
    400,
    "The client is too old",
    "The client is a release of Trimaran that the trackers no longer accept.",
    "Upgrade Trimaran on this device. Its files and its login stay.",
)
INTERNAL = ProblemType(
    "internal",
    500,
    "Unexpected error",
    "The tracker hit a bug. The node's log has the details. The change may or may not have taken effect.",
    "Check the current state, and report the bug with the node's log.",
    outcome="indefinite",
)

KINDS: dict[str, ProblemType] = {
    kind.code: kind for kind in list(globals().values()) if isinstance(kind, ProblemType)
}
