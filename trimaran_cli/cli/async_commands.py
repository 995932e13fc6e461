"""Running a command that needs an event loop: a peer, a tracker, the demo, or an operator's command."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

from peer.background.at_login import mend_login_files
from trimaran_cli.log import log_to_home


def run_async(command: Awaitable[Any], home: Path) -> Any:
    """Run a command until it ends. Signals cancel it, so that it can clean up."""

    async def run() -> Any:
        task = asyncio.current_task()
        assert task is not None
        loop = asyncio.get_running_loop()

        def cancel() -> None:
            # Supervisors repeat SIGTERM, and a second one must not cancel the cleaning up. The process ignores the
            # signal, not the loop, because that lasts until the process has ended.
            loop.remove_signal_handler(signal.SIGTERM)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            task.cancel()

        loop.add_signal_handler(signal.SIGTERM, cancel)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # `nohup` ignores it
            loop.add_signal_handler(signal.SIGHUP, cancel)
        return await command

    mend_login_files()
    log_to_home(home)
    return asyncio.run(run())
