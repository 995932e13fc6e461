"""Operations: each request of the tracker's API is declared once, as a struct with a `Route`.

The request format, the access checks, the client method and the OpenAPI entry all derive from this
declaration. CONTRIBUTING.md has examples.

- The class name in snake case names the operation, and the first paragraph of the docstring is its summary.
- The type argument of `Operation` is the response: an `ApiResponse`, or `bytes` if it is not JSON.
  `Operation[...]` must be the last base class.
- A field that the path names is a path parameter.
- The tracker fills in the `SUPPLIED_FIELDS`. A client cannot send them.
- The other fields are the query of a GET or DELETE, and otherwise the JSON body. If there is a field named
  `body`, it is the whole JSON body, and the others are the query.

An operation that is also a `Command` is written to the log as it is, so it needs only a rule. Every other
operation needs a handler.
"""

from __future__ import annotations

import inspect
import re
from dataclasses import KW_ONLY, dataclass
from enum import StrEnum
from functools import cached_property
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    cast,
    dataclass_transform,
    get_args,
)

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import FieldInfo

from trimaran.structs import FrozenStruct

from .fields import InRequest, Number, matching

BODY_BYTES_MAX: Final = 32 << 10  # The default. A route can raise it.
# The caller's user name, the node's clock, when the tokens issued so far expire, and how long a replica may
# be offline.
SUPPLIED_FIELDS: Final = frozenset({"actor", "at_ms", "token_expiry_ms", "stale_after_ms"})


@dataclass_transform(frozen_default=True)
class Body(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of all request bodies. An unknown field is an error."""


class Query(Struct, frozen=True, kw_only=True):
    """Base of all query strings. An unknown parameter is ignored."""


class ReadQuery(Query, frozen=True, kw_only=True):
    """Base of the queries with which users read the replicated state. The reads of operators are always linearizable."""

    consistency: Annotated[
        Literal["linearizable", "stale"],
        Meta(description="The contents of a group are always read linearizably"),
    ] = "linearizable"
    min_revision: Annotated[
        Number, Meta(description="Respond only after the node has reached this revision")
    ] = 0


_Cursor = Annotated[
    str, matching(r"(-?[0-9]{1,18}\..*)?", description="The field `next` of the previous page")
]


class ApiResponse(FrozenStruct):
    """Base of all responses. Identifies the responding node, and the revision of its state."""

    node: str = ""
    leader: str | None = None
    term: int = 0
    revision: int = 0


class Page(ApiResponse):
    """Base of the responses with a list that can grow. To continue it, send `next` as the query parameter `cursor`.

    `TrackerClient` returns all pages as one: it joins their lists, takes the other fields from the first page, and sets
    `last_revision` to the revision of the last page.
    """

    next: str = ""  # "" on the last page.
    last_revision: int = 0  # 0 unless pages were joined.


class Done(ApiResponse):
    """The request was executed."""


@dataclass_transform(frozen_default=True, field_specifiers=(msgspec.field,))
class Operation[Result_co](Struct, frozen=True):
    """Base of all operations. An instance holds the arguments of one request."""

    route: ClassVar[Route]


class Access(StrEnum):
    """How the caller of a route is authenticated."""

    OPEN = "open"  # Any client that can reach the node.
    LOGIN = "login"  # A device that is logged in to an account, or with an access key.
    OPERATOR = "operator"  # A client with an operator certificate from the cluster's CA.
    INVITE = "invite"  # A device that sends the secret of an invite in the request body.


DECLARED_ROUTES: Final[list[Route]] = []


@dataclass(eq=False)
class Route:
    """A class decorator that exposes an operation over HTTP, and declares who may call it."""

    method: Literal["GET", "POST", "PUT", "PATCH", "DELETE"]
    path: str  # A template with {parameters}.
    access: Access = Access.LOGIN
    _: KW_ONLY

    # Authorization
    # The role that the caller needs in {group}, checked before the handler runs. "member" admits every role,
    # including readers. None checks nothing, which suits a command, because its rule checks the role.
    role: Literal["member", "admin"] | None = None
    own_peer: bool = False  # {peer_id} must be the caller's peer.
    allows_keys: bool = False  # The devices of access keys may call the route.
    # Cluster nodes may call the route like operators, because they have all data anyway.
    allows_nodes: bool = False
    # A request that ends its own login must be retryable afterwards. Its handler then checks the login.
    allows_logged_out: bool = False

    # How a request is retried. "key": with an Idempotency-Key; "safe": it is idempotent. A GET is always
    # safe.
    retry: Literal["key", "safe", "never"] = "key"
    changes_nothing: bool = False  # The request is read-only, although it is not a GET.

    # Limits and preconditions
    body_bytes_max: int = BODY_BYTES_MAX
    counts_as_change: bool = False  # The write rate limit applies, although there is no Idempotency-Key.
    # Each device has a write rate limit of its own, which a stolen device cannot use up.
    is_limited_per_device: bool = False
    counts_as_registration: bool = False  # The registration rate limit of the caller's address applies.
    # The node's clock must be correct. Routes that need a login always require this.
    needs_clock: bool = False
    needs_quorum: bool = True  # False for an operator's read that describes only the local node.
    is_audited: bool = False  # Record this read in the operator audit log. Writes are always recorded.

    # Responses that are not JSON
    media_type: str = "text/plain"
    stream_of: type | None = None  # The message type of a streaming response.

    def __call__[Declaration: type[Operation[Any]]](self, operation: Declaration) -> Declaration:
        """Bind this route to the decorated class, and register it. This sets `operation` and `name`."""
        self.operation: type[Operation[Any]] = operation
        self.name = re.sub("(?<!^)(?=[A-Z])", "_", operation.__name__).lower()
        operation.route = self
        DECLARED_ROUTES.append(self)
        return operation

    @property
    def summary(self) -> str:
        return " ".join(self._docstring.partition("\n\n")[0].split()).removesuffix(".")

    @property
    def description(self) -> str:
        return self._docstring.partition("\n\n")[2]

    @property
    def _docstring(self) -> str:
        return inspect.cleandoc(self.operation.__doc__ or "")

    @property
    def writes(self) -> bool:
        """Whether a request needs an Idempotency-Key."""
        return self.method != "GET" and self.retry == "key"

    @property
    def is_group_scoped(self) -> bool:
        return self.path.startswith("/v1/groups/{group}")

    # The types below are built lazily, so that a client builds them only for the operations that it calls.

    @cached_property
    def response_type(self) -> type[ApiResponse] | None:
        """The type of the response, or None if the response is not JSON."""
        operation_base = vars(self.operation)["__orig_bases__"][-1]  # `Operation[Response]`, as declared.
        [answer] = get_args(operation_base)
        return None if answer is bytes else answer

    @cached_property
    def path_type(self) -> type[Struct]:
        return self._derive("Path", Struct, self._fields["path"])

    @cached_property
    def query_type(self) -> type[Query]:
        """The type of the query. A user's JSON read also gets `ReadQuery`, and a paged one `cursor`."""
        is_read = self.method == "GET" and self.access is Access.LOGIN and self.response_type is not None
        fields = self._fields["query"]
        if self.response_type is not None and issubclass(self.response_type, Page):
            fields = [("cursor", _Cursor, ""), *fields]
        return self._derive("Query", ReadQuery if is_read else Query, fields)

    @cached_property
    def body(self) -> type[Body] | None:
        """The type of the JSON body, or None if the request has none."""
        if self.has_body_field:
            _name, body, _options = self._fields["body"][0]  # The field `body` is the only one located there.
            return cast("type[Body]", body)
        return self._derive("Body", Body, self._fields["body"]) if self._fields["body"] else None

    @property
    def has_body_field(self) -> bool:
        return "body" in self.operation.__struct_fields__

    @cached_property
    def _fields(self) -> dict[str, list[Any]]:
        """The fields that a client sends, by location (path, query or body), in the format of `msgspec.defstruct`."""
        located: dict[str, list[Any]] = {"path": [], "query": [], "body": []}
        has_query = self.method in ("GET", "DELETE") or self.has_body_field
        for field in msgspec.structs.fields(self.operation):
            if f"{{{field.name}}}" in self.path:
                located["path"].append(_request_field(field))
            elif field.name not in SUPPLIED_FIELDS:
                location = "query" if has_query and field.name != "body" else "body"
                located[location].append(_request_field(field))
        return located

    def _derive(self, suffix: str, base: type, fields: list[Any]) -> type[Any]:
        name = self.operation.__name__ + suffix
        return msgspec.defstruct(name, fields, bases=(base,), kw_only=True, omit_defaults=True)


def _request_field(field: FieldInfo) -> tuple[str, Any, Any]:
    """Return (name, type, options) for a field as a client sends it.

    If the field is annotated with `InRequest(T)`, the type is the stricter T.
    """
    stricter = [note.type for note in getattr(field.type, "__metadata__", ()) if isinstance(note, InRequest)]
    options = msgspec.field(  # type: ignore[call-overload]
        default=field.default, default_factory=field.default_factory, name=field.encode_name
    )
    return field.name, stricter[0] if stricter else field.type, options
