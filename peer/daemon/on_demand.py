"""The entry point of an on-demand daemon, which a client spawns when a home has no daemon.

The process reads `HomeOptions` as JSON from stdin. Once it accepts calls or fails to start, it writes a `Result` or a
`Failure` as JSON to stdout, in a single write.

The home's lock admits one daemon, so several clients may safely spawn one at the same time.
"""

from __future__ import annotations

import asyncio
import os
import sys
import traceback
from contextlib import ExitStack, suppress
from functools import cache
from typing import NoReturn

import msgspec

from peer.daemon.control_server import failure_message
from peer.daemon.lifecycle import Linger, running_daemon
from peer.daemon.log import log_to_home
from peer.home.home import Home, HomeInUseError
from peer.rpc.errors import user_error
from peer.supervision.jobs import unfinished_jobs
from trimaran.errors import TrimaranError
from trimaran.network import event_loop
from trimaran.protocol import Failure, Result
from trimaran.settings import HomeOptions, load_home_options
from trimaran.system import processes

_UNTIL_EXIT = ExitStack()


def main() -> NoReturn:
    options = msgspec.json.decode(sys.stdin.buffer.read(), type=HomeOptions)
    log_to_home(options.home_folder)
    try:
        with suppress(asyncio.CancelledError):
            event_loop.run(_run(options))
    except TrimaranError as error:  # The event loop has not started.
        _report(failure_message(error))
    os._exit(0)


async def _run(options: HomeOptions) -> None:
    task = asyncio.current_task()
    assert task is not None
    cancel_once = cache(task.cancel)  # A repeated signal must not interrupt the shutdown.
    # The handlers stay until the process exits, because the event loop's own shutdown must not be interrupted either.
    _UNTIL_EXIT.enter_context(processes.call_on_stop_request(asyncio.get_running_loop(), cancel_once))
    try:
        await _run_daemons(options, task)
    except HomeInUseError:  # Another daemon won the race, and will serve the client.
        _report(Result(None))
    except Exception as error:
        _report(failure_message(user_error(error, options.home_folder)))
        traceback.print_exc()


async def _run_daemons(options: HomeOptions, task: asyncio.Task[object]) -> None:
    """Run a daemon, and then its successors while the process lingers. A signal cancels `task`."""
    linger, home = Linger(), Home(options.home_folder)
    home.lock()  # The lock is also held between two daemons, so that `stop` always finds the process.
    try:
        while True:
            async with running_daemon(options, is_on_demand=True, linger=linger, home=home) as daemon:
                _report(Result(None))
                await daemon.wait_for_exit()
            if not linger.is_active or task.cancelling() or unfinished_jobs():
                return
            options = load_home_options(home.folder)  # The flags of the previous command no longer apply.
    finally:
        home.unlock()


def _report(outcome: Result | Failure) -> None:
    """Send the outcome of the start to the client, and close stdout. Later reports go to /dev/null."""
    with suppress(OSError):  # The client has been killed.
        os.write(1, msgspec.json.encode(outcome))
    processes.discard_output(1)
