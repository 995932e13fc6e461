"""The latest position of the trackers that a client has seen."""

from __future__ import annotations

from collections.abc import Callable

from cluster.api.positions import Position


class LatestPosition:
    """A position that only moves forward, until it is reset. Use it only on the event loop.

    `saved` is the text of a position that an earlier client has seen. `on_change` gets the text of each later one,
    before the caller gets any data from that position.
    """

    def __init__(self, saved: str = "", on_change: Callable[[str], None] = lambda _: None) -> None:
        self.value = Position.parse(saved) or Position()
        self.text = saved if self.value.revision else ""
        self._on_change = on_change

    def advance(self, text: str) -> None:
        """Adopt a position from a tracker, unless it is malformed or not later than the current one."""
        if text == self.text:
            return
        position = Position.parse(text)
        if position is not None and position.revision > self.value.revision:
            self.value, self.text = position, text
            self._on_change(text)

    def reset(self) -> None:
        """Forget the position, and with it the evidence of any rollback."""
        self.value, self.text = Position(), ""
        self._on_change("")
