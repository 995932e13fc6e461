"""The watch operation, which streams state changes as server-sent events, and the format of its messages."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta

from state_machine.schema.fields import Number
from state_machine.schema.operations import Operation, Route
from trimaran.structs import FrozenStruct


class WatchEvent(FrozenStruct):
    """A change to the resource at `path`.

    `type`, such as "member.removed", determines the shape of `value`.
    """

    type: str
    path: str
    value: Any


class WatchMessage(FrozenStruct):
    """The data of one server-sent event: the events of one revision that the caller may see.

    A lagging client also gets messages with revision 0, whose `ahead` field delivers revocations early. The
    same revocations arrive again later in revision order.
    """

    revision: int
    events: list[WatchEvent]
    ahead: list[WatchEvent] = []
    reason: str = ""  # Set in the final message: why the node closed the stream.


@Route("GET", "/v1/watch", allows_keys=True, media_type="text/event-stream", stream_of=WatchMessage)
class Watch(Operation[bytes]):
    """Stream the changes as they happen, as server-sent events."""

    prefix: Annotated[
        tuple[str, ...], Meta(description="A resource path without /v1; can be repeated; default: /")
    ] = ()
    since: Annotated[
        Number | None, Meta(description="Send the events after this revision; default: the current revision")
    ] = None
    heartbeat_ms: Annotated[
        Number, Meta(description="The longest acceptable interval between heartbeats, capped at 10 seconds")
    ] = 0
