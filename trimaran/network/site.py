"""An aiohttp site that accepts its connections through an `Acceptor`."""

from __future__ import annotations

import socket

from aiohttp import web

from trimaran.network.acceptor import Acceptor


class AcceptorSite(web.BaseSite):
    """Runs `acceptor` on a listening socket, and closes that socket when it stops."""

    def __init__(
        self, runner: web.ServerRunner | web.AppRunner, listener: socket.socket, acceptor: Acceptor
    ) -> None:
        super().__init__(runner)
        assert runner.server is not None
        self._http_server = runner.server
        self._listener = listener
        self._acceptor = acceptor

    @property
    def name(self) -> str:
        return str(self._listener.getsockname())

    async def start(self) -> None:
        await super().start()
        self._acceptor.start(self._listener)

    async def stop(self) -> None:
        await self._acceptor.stop()
        self._listener.close()
        await super().stop()
