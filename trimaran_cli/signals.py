"""Signal handling, so that Ctrl-C, SIGTERM and SIGHUP stop a command cleanly."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from trimaran.system.processes import HANGUP_SIGNALS


@contextmanager
def signal_handlers(handlers: Mapping[signal.Signals, Callable[..., Any]]) -> Iterator[None]:
    """Install the handlers for the `with` block, and restore the previous ones afterwards."""
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def treat_signals_as_ctrl_c() -> None:
    """Make SIGTERM and SIGHUP act like Ctrl-C, which raises `KeyboardInterrupt` or cancels an async command."""

    def interrupt(number: int, frame: Any) -> None:
        # Supervisors repeat SIGTERM, and a second one must not interrupt the cleanup.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.raise_signal(signal.SIGINT)

    # A script starts background commands with SIGINT ignored, but `kill -INT` must still stop them.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, interrupt)
    for number in HANGUP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # Respect `nohup`.
            signal.signal(number, interrupt)


def while_typing() -> AbstractContextManager[None]:
    """Let Ctrl-C abort a prompt immediately.

    In an async command it would otherwise only cancel a task, and keep blocking.
    """
    return signal_handlers({signal.SIGINT: signal.default_int_handler})
