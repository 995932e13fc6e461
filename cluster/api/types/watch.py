"""The stream of events."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct

from state_machine.fields import (
    Number,
)
from state_machine.operations import Operation, Route


class WatchEvent(Struct, frozen=True, kw_only=True):
    type: str
    path: str
    value: Any


class WatchMessage(Struct, frozen=True, kw_only=True):
    """The data of one server-sent event: the events of one revision that the caller may see.

    A caller that is behind also gets messages with the revision 0. Their `ahead` has revocations, which come again in
    their order."""

    revision: int
    events: list[WatchEvent]
    ahead: list[WatchEvent] = []
    reason: str = ""  # in the last message of a stream: why the node has ended it


@Route("GET", "/v1/watch", allows_keys=True, media_type="text/event-stream", stream_of=WatchMessage)
class Watch(Operation[bytes]):
    """Stream the changes as they happen, as server-sent events."""

    prefix: Annotated[
        tuple[str, ...], Meta(description="A resource path without /v1; can be repeated; default: /")
    ] = ()
    since: Annotated[
        Number | None, Meta(description="Send the events after this revision; default: the present one")
    ] = None
    heartbeat_ms: Annotated[Number, Meta(description="Heartbeats may be so far apart, up to 10 seconds")] = 0
