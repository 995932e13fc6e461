"""Runs the commands that need an event loop. It is imported lazily, because asyncio is slow to load."""

from __future__ import annotations

from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from cluster.api.network import event_loop
from peer.daemon.log import log_to_home


def run_async(command: Coroutine[Any, Any, object], home: Path) -> object:
    """Run a command until it ends. Ctrl-C cancels it, so that it can clean up.

    Warnings and errors are logged in `home`.
    """
    log_to_home(home)
    return event_loop.run(command)
