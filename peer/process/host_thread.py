"""`HostThread`: performs the calls of a command in the command's own process, while no peer runs."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import Future

from peer.process.control_server import ControlServer
from peer.process.serving import ServingHost
from peer.settings import PeerOptions
from trimaran.settings import HomeOptions


class HostThread:
    """Has an event loop of its own, so that the command can block. Any thread may call its methods."""

    def __init__(self, options: HomeOptions, peer_options: PeerOptions) -> None:
        self._host = ServingHost(options, peer_options)
        self._server = ControlServer(self._host)
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="host", daemon=True).start()

    def serve(self, opened: socket.socket) -> Future[None]:
        """Perform the one call that comes on a socket."""
        return asyncio.run_coroutine_threadsafe(self._server.serve_socket(opened), self._loop)

    def close(self) -> None:
        """End the calls, stop the engine, and unlock the home."""
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)

    async def _close(self) -> None:
        await self._server.stop()
        await self._host.close()
