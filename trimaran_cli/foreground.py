"""Runs the daemon in the command's own process, for `--foreground`.

Import it lazily, because it loads the engine.

`begin` is the blocking rest of the command, which calls this daemon like any other client.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from peer.daemon.lifecycle import RETRY_SECONDS, running_daemon
from peer.daemon.log import showing_log
from trimaran.errors import UnavailableError
from trimaran.reports import OnNote
from trimaran.settings import HomeOptions


async def run_in_foreground(options: HomeOptions, begin: Callable[[], None], on_note: OnNote) -> None:
    """Run the daemon until Ctrl-C or SIGTERM, and call `begin` in a thread once it accepts calls.

    An error in `begin` stops the daemon. If no tracker is reachable, the daemon serves what it has, and `begin` is retried.
    """

    async def begin_with_retries() -> None:
        while True:
            try:
                return await asyncio.to_thread(begin)
            except UnavailableError as error:
                on_note(f"{error.message} Retrying in {RETRY_SECONDS:.0f} seconds.")
            await asyncio.sleep(RETRY_SECONDS)

    # Ctrl-C cancels this task, and is the normal way to stop. The logger is that of the synced folders.
    with suppress(asyncio.CancelledError), showing_log("trimaran.peer.sync", on_note):
        async with running_daemon(options, is_on_demand=False) as daemon:
            daemon.on_note = on_note
            await begin_with_retries()
            await daemon.wait_for_exit()
