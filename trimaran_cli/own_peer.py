"""The one module of the command line that runs a peer in its own process. It loads the engine, so it is imported late."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

from cluster.api.tasks import cancel_and_wait
from peer.page.welcome import welcome as welcome
from peer.process.control_server import ControlServer
from peer.process.serving import RETRY_SECONDS, ServingHost
from peer.process.serving import run_peer as run_peer
from trimaran.connection import CANCEL_SECONDS_MAX
from trimaran.errors import UnavailableError
from trimaran.protocol import Lifetime
from trimaran.settings import HomeOptions

from .log import log_to_home, showing_log


class HostThread:
    """Performs the calls of a command on an event loop of its own, so that the command can block. For any thread."""

    def __init__(self, options: HomeOptions) -> None:
        log_to_home(options.home_folder)
        self._host = ServingHost(options)
        self._server = ControlServer(self._host)
        self._serving: set[asyncio.Task[None]] = (
            set()
        )  # the loop alone would not keep them from being collected
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="host", daemon=True).start()

    def serve(self, opened: socket.socket) -> None:
        """Perform the one call that comes on a socket."""
        self._loop.call_soon_threadsafe(self._serve, opened)

    def _serve(self, opened: socket.socket) -> None:
        task = self._loop.create_task(self._server.serve_socket(opened))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    def close(self) -> None:
        """End the calls, stop the engine, and unlock the home."""
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)

    async def _close(self) -> None:
        await self._server.stop()
        await self._host.close()
        if self._serving:  # a call that has not been read yet would wait for its answer for ever
            await asyncio.wait(self._serving, timeout=CANCEL_SECONDS_MAX)


async def run_peer_for(
    options: HomeOptions, begin: Callable[[], None], on_note: Callable[[str], None]
) -> None:
    """Run the peer until cancelled, and call `begin` when it serves. An error of that call ends the peer, unless no
    tracker answers: then the peer serves what it has, and the call is repeated."""
    ready = asyncio.Event()
    peer = asyncio.create_task(
        run_peer(
            options,
            lifetime=Lifetime.LASTING,
            on_ready=lambda *_: ready.set(),
            on_request=lambda _: None,
        )
    )

    async def call() -> None:
        await ready.wait()
        while True:
            try:
                return await asyncio.to_thread(begin)
            except UnavailableError as error:
                on_note(f"{error.message} This is tried again in {RETRY_SECONDS:.0f} seconds.")
            await asyncio.sleep(RETRY_SECONDS)

    calling = asyncio.create_task(call())
    try:
        # Ctrl-C and SIGTERM are the usual end.
        with suppress(asyncio.CancelledError), showing_log("trimaran.peer.follow", on_note):
            await asyncio.wait({peer, calling}, return_when=asyncio.FIRST_COMPLETED)
            if calling.done():
                calling.result()
            await peer
    finally:
        await cancel_and_wait(calling, peer)


async def answer_one_call(options: HomeOptions) -> None:
    """Perform the call that the library sends to the standard input, which is a socket."""
    async with ServingHost(options) as host:
        with suppress(asyncio.CancelledError):
            await ControlServer(host).serve_socket(socket.socket(fileno=0))
