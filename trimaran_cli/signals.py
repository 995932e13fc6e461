"""Signals: Ctrl-C, SIGTERM and a closed terminal end a command in an orderly way."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any


@contextmanager
def signal_handlers(handlers: Mapping[signal.Signals, Callable[..., Any]]) -> Iterator[None]:
    """Installs the handlers inside the `with` block, and restores the former ones after it."""
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def treat_signals_as_ctrl_c() -> None:
    """From now on SIGTERM and SIGHUP do what Ctrl-C does: they raise `KeyboardInterrupt`, or cancel an async command."""

    def interrupt(number: int, frame: Any) -> None:
        # Supervisors repeat SIGTERM, and a second one must not interrupt the cleaning up.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.raise_signal(signal.SIGINT)

    # Shells start `trimaran ... &` in a script with SIGINT ignored. `kill -INT` must end the command all the same.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, interrupt)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # `nohup` ignores it
        signal.signal(signal.SIGHUP, interrupt)


def while_typing() -> AbstractContextManager[None]:
    """Let Ctrl-C end a question at once. In an async command it would only cancel a task, and the question would stay."""
    return signal_handlers({signal.SIGINT: signal.default_int_handler})
