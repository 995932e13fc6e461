"""The readable record of a run, and its first violation."""

from __future__ import annotations

import logging
from collections import Counter

from chaos_tests.service_faults import InjectedError

from .loop import LOOP, current_process


class Trace(logging.Handler):
    """Collects the simulation's events and the product's log. An error in that log is a violation."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self.counts: Counter[str] = Counter()  # How often each kind of event has occurred.
        self.violation = LOOP.create_future()  # Its result is "RULE: DETAIL".
        self.expects_hangs = False  # Whether a hang has been injected.
        self._started_at = LOOP.now

    def note(self, actor: str, *details: object) -> None:
        self.lines.append(f"{LOOP.now - self._started_at:8.3f} {actor:8}{' '.join(map(str, details))}")

    def event(self, actor: str, kind: str, *details: object) -> None:
        self.counts[kind] += 1
        self.note(actor, kind, *details)

    def fail(self, rule: str, detail: object) -> None:
        """End the run. This does not raise, because product code further up the stack would catch the exception."""
        if not self.violation.done():
            self.note("FAILED", f"{rule}: {detail}")
            self.violation.set_result(f"{rule}: {detail}")

    def emit(self, record: logging.LogRecord) -> None:
        process = current_process.get()
        if process is None or process.is_alive:
            self.note(process.name if process else "", "  log:", self.format(record))
            if record.levelno >= logging.ERROR and not self._is_injected(record):
                self.fail("unexpected error", repr(record.exc_info[1]) if record.exc_info else record.msg)

    def _is_injected(self, record: logging.LogRecord) -> bool:
        if record.exc_info:
            return isinstance(record.exc_info[1], InjectedError)
        return self.expects_hangs and "has hung" in record.msg
