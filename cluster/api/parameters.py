"""The query parameters of the tracker's HTTP API: one struct for each kind of query.

A route names its struct. The client encodes it, the dispatcher decodes and validates it, and the OpenAPI document
describes it. So a handler cannot read a parameter that is not documented. Unknown parameters are ignored.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from cluster.api.types import VERSION_MAX

Number = Annotated[int, Meta(ge=0, le=VERSION_MAX)]
OptionalVersion = Annotated[
    Number | None, Meta(description="The number of a version; default: the current one")
]
Cursor = Annotated[
    str, Meta(pattern=r"^(-?[0-9]{1,18}\.|$)", description="The field `next` of the previous page")
]


class Query(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base of all queries, and the query of a route without parameters."""


class ReadQuery(Query, frozen=True, kw_only=True):
    """Base of the queries with which users read the replicated state."""

    consistency: Annotated[
        Literal["linearizable", "stale"],
        Meta(description="The contents of a group are always read linearizably"),
    ] = "linearizable"
    min_revision: Annotated[
        Number, Meta(description="Answer only when the node has reached this revision")
    ] = 0


class PageQuery(ReadQuery, frozen=True, kw_only=True):
    cursor: Cursor = ""


class OperatorPageQuery(Query, frozen=True, kw_only=True):
    """The reads of operators are always linearizable."""

    cursor: Cursor = ""


class GroupsQuery(PageQuery, frozen=True, kw_only=True):
    own: Annotated[
        bool, Meta(description="Only the groups in which the caller is a member or asks to join")
    ] = False


class FilesQuery(PageQuery, frozen=True, kw_only=True):
    copies: Annotated[bool, Meta(description="Count the copies of each version")] = False


class VersionQuery(ReadQuery, frozen=True, kw_only=True):
    version: OptionalVersion = None


class CopiesQuery(PageQuery, frozen=True, kw_only=True):
    version: OptionalVersion = None


class RolloutQuery(ReadQuery, frozen=True, kw_only=True):
    version: OptionalVersion = None
    key: Annotated[str, Meta(description="Count only the devices of the access key with this name")] = ""


class LastCopiesQuery(ReadQuery, frozen=True, kw_only=True):
    on: Annotated[str, Meta(description="The id of a peer; default: all peers of the caller")] = ""


class SwarmQuery(ReadQuery, frozen=True, kw_only=True):
    manifest_id: Annotated[str, Meta(description="The version of the file; default: the current one")] = ""
    stuck: Annotated[bool, Meta(description="Include the sharer and the keepers in the sample")] = False


class PurgeQuery(Query, frozen=True, kw_only=True):
    file_id: Annotated[Number | None, Meta(description="Chooses among removed files with the same name")] = (
        None
    )


class AnnounceQuery(Query, frozen=True, kw_only=True):
    after: Annotated[str, Meta(description="The facts are complete for the swarm keys above this one")] = ""
    until: Annotated[str, Meta(description="The facts are complete up to this swarm key")] = ""


class OperatorsLogQuery(OperatorPageQuery, frozen=True, kw_only=True):
    limit: Annotated[Number | None, Meta(description="Only so many entries, the latest first")] = None


class WatchQuery(Query, frozen=True, kw_only=True):
    prefix: Annotated[
        list[str], Meta(description="A resource path without /v1; can be repeated; default: /")
    ] = []
    since: Annotated[
        Number | None, Meta(description="Send the events after this revision; default: the present one")
    ] = None
    heartbeat_ms: Annotated[Number, Meta(description="Heartbeats may be so far apart, up to 10 seconds")] = 0
