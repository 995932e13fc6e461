"""Live progress of transfers and hashing, on stderr.

A terminal gets a progress bar for each file, and the piece map and peers of the first running download.
Otherwise a line is printed when a download starts or stops waiting. `--quiet` hides both, and `--json` hides
the lines.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trimaran.formatting import format_count, printable
from trimaran.reports import Progress, State, SwarmSnapshot

from .output import Output

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live
    from rich.progress import Progress as Bars
    from rich.progress import TaskID

WAIT_SECONDS_MIN = 1.0  # Shorter waits are not reported.
NOTE_SECONDS_MIN = 2.0  # The minimum interval between two lines of `progress_notes`.


class ProgressDisplay:
    """Displays progress. Use it as `with ProgressDisplay(out) as display: work(on_progress=display.update)`."""

    def __init__(self, out: Output, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._has_bars = sys.stderr.isatty() and not out.quiet
        self._waits = None if self._has_bars or out.json else _WaitNotes(out, clock)
        self._tasks: dict[tuple[str, str], TaskID] = {}
        self._swarms: dict[tuple[str, str], SwarmSnapshot | None] = {}
        self._bars: Bars | None = None
        self._live: Live | None = None  # Set while the bars are on the screen.
        self._lock = threading.RLock()  # Guards `_live`. Concurrent downloads report from their own threads.

    def __enter__(self) -> ProgressDisplay:
        self.open()
        return self

    def open(self) -> None:
        """Start with an empty set of bars. After `close`, this shows bars again but no more lines."""
        self._tasks.clear()
        self._swarms.clear()
        if self._has_bars:
            from rich import progress  # noqa: PLC0415 - slow to load, and scripts need none of it

            self._bars = progress.Progress(
                progress.TextColumn("{task.description}", markup=False),
                progress.BarColumn(),
                progress.DownloadColumn(binary_units=True),
                progress.TransferSpeedColumn(),
                progress.TimeRemainingColumn(),
                progress.TextColumn("{task.fields[status]}", markup=False),
            )
            self._show()

    def _show(self) -> None:
        """Start a new live display. A restarted one would erase what was printed in the meantime."""
        from rich.console import Console  # noqa: PLC0415
        from rich.live import Live  # noqa: PLC0415

        with self._lock:
            if self._live is None and self._bars is not None:
                self._live = Live(console=Console(stderr=True), transient=True, get_renderable=self._render)
                self._live.start()

    def _render(self) -> RenderableType:
        """Return the current display. Rich calls this from its own thread."""
        from rich.console import Group  # noqa: PLC0415

        from .swarm_view import swarm_view  # noqa: PLC0415

        swarms = [swarm for swarm in list(self._swarms.values()) if swarm is not None]
        return Group(self._bars or "", *map(swarm_view, swarms[:1]))

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove the bars from the terminal. Later updates are ignored."""
        self._waits = None
        with self.hidden():
            self._bars = None

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Hide the bars inside the `with` block, so that they do not overwrite what the caller prints."""
        with self._lock:
            if self._live is not None:
                self._live.stop()
                self._live = None
            try:
                yield
            finally:
                if self._bars is not None and not self._bars.finished:
                    self._show()

    def remove(self, group: str, name: str) -> None:
        """Remove the bar of a transfer that has ended."""
        self._swarms.pop((group, name), None)
        if (task := self._tasks.pop((group, name), None)) is not None and self._bars is not None:
            self._bars.remove_task(task)

    def update(self, progress: Progress) -> None:
        if self._waits is not None:
            self._waits.update(progress)
        if (bars := self._bars) is None:
            return
        key = progress.group, progress.name
        self._swarms[key] = progress.swarm
        if key not in self._tasks:
            self._tasks[key] = bars.add_task(printable(progress.name), status="")
            self._show()  # `hidden` leaves the display stopped if all earlier bars were finished.
        bars.update(
            self._tasks[key],
            total=progress.size_bytes or None,
            completed=progress.done_bytes,
            status=printable(
                progress.message or f"{progress.state.value}, {format_count(progress.peers, 'peer')}"
            ),
        )


class _WaitNotes:
    """Prints a note whenever the reason for which a download waits changes."""

    def __init__(self, out: Output, clock: Callable[[], float]) -> None:
        self._out = out
        self._clock = clock
        # Both are keyed by (group, name): the current reason with the time at which it began, and the reason
        # that was last printed.
        self._current: dict[tuple[str, str], tuple[str, float]] = {}
        self._printed: dict[tuple[str, str], str] = {}

    def update(self, progress: Progress) -> None:
        key, now = (progress.group, progress.name), self._clock()
        # An empty reason means that the download is not waiting.
        reason = progress.message if progress.state is State.WAITING else ""
        if key not in self._current or self._current[key][0] != reason:
            self._current[key] = reason, now
        _, since = self._current[key]
        if now - since < WAIT_SECONDS_MIN:
            return
        # A download that has never waited counts as reported, so it does not get the note "continues".
        if self._printed.get(key, "") == reason:
            return
        self._printed[key] = reason
        name = "/".join(part for part in key if part)  # Send links and torrents have no group.
        self._out.note(f"{name} waits: {reason}" if reason else f"{name} continues")


def progress_notes(out: Output) -> Callable[[str], None]:
    """Return a function that prints a line of progress if it differs from the last one, and that is not too recent."""
    last_line, last_printed_at = "", -NOTE_SECONDS_MIN

    def note(line: str) -> None:
        nonlocal last_line, last_printed_at
        if line != last_line and time.monotonic() - last_printed_at >= NOTE_SECONDS_MIN:
            last_line, last_printed_at = line, time.monotonic()
            out.text_note(line)

    return note
