"""Live progress of transfers and hashing, on stderr.

A terminal gets a progress bar for each file. Otherwise a line is printed when a download starts or stops waiting.
`--quiet` hides both, and `--json` hides the lines.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trimaran.formatting import format_count, printable
from trimaran.reports import Progress, State

from .output import Output

if TYPE_CHECKING:
    from rich.progress import Progress as Bars
    from rich.progress import TaskID

WAIT_SECONDS_MIN = 1.0  # Shorter waits are not reported.


class ProgressDisplay:
    """Displays progress. Use it as `with ProgressDisplay(out) as display: work(on_progress=display.update)`."""

    def __init__(self, out: Output, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._has_bars = sys.stderr.isatty() and not out.quiet
        self._waits = None if self._has_bars or out.json else _WaitNotes(out, clock)
        self._tasks: dict[tuple[str, str], TaskID] = {}
        self._bars: Bars | None = None

    def __enter__(self) -> ProgressDisplay:
        self.open()
        return self

    def open(self) -> None:
        """Start with an empty set of bars. After `close`, this shows bars again but no more lines."""
        self._tasks.clear()
        if self._has_bars:
            from rich import progress  # noqa: PLC0415 - slow to load, and scripts need none of it
            from rich.console import Console  # noqa: PLC0415

            self._bars = progress.Progress(
                progress.TextColumn("{task.description}", markup=False),
                progress.BarColumn(),
                progress.DownloadColumn(binary_units=True),
                progress.TransferSpeedColumn(),
                progress.TimeRemainingColumn(),
                progress.TextColumn("{task.fields[status]}", markup=False),
                console=Console(stderr=True),
                transient=True,
            )
            self._bars.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove the bars from the terminal. Later updates are ignored."""
        self._waits = None
        if self._bars is not None:
            self._bars.stop()
            self._bars = None

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Hide the bars inside the `with` block, so that they do not overwrite what the caller prints."""
        if self._bars is not None:
            self._bars.stop()
        try:
            yield
        finally:
            if self._bars is not None and not self._bars.finished:
                self._bars.start()

    def update(self, progress: Progress) -> None:
        if self._waits is not None:
            self._waits.update(progress)
        if self._bars is None:
            return
        key = progress.group, progress.name
        if key not in self._tasks:
            self._tasks[key] = self._bars.add_task(printable(progress.name), status="")
            self._bars.start()  # `hidden` leaves the display stopped if all earlier bars were finished.
        self._bars.update(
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
