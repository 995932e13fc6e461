"""Running a command that needs an event loop: a peer, a tracker, the demo, or an operator's command."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from peer.process.log import log_to_home


def run_async(command: Coroutine[Any, Any, object], home: Path) -> object:
    """Run a command until it ends. Ctrl-C cancels it, so that it can clean up."""
    log_to_home(home)
    return asyncio.run(command)
