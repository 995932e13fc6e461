"""The one module of the command line that runs a peer in its own process. It loads the engine, so it is imported late."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from peer.background.at_login import mend_login_files
from peer.page.welcome import welcome as welcome
from peer.process.control_server import ControlServer
from peer.process.host_thread import HostThread as HostThread
from peer.process.serving import ServingHost
from peer.process.serving import run_peer as run_peer
from peer.settings import PeerOptions
from trimaran.settings import HomeOptions

from .log import log_to_home


def host_thread(options: HomeOptions, peer_options: PeerOptions) -> HostThread:
    mend_login_files()
    log_to_home(options.home_folder)
    return HostThread(options, peer_options)


async def answer_one_call(options: HomeOptions) -> None:
    """Perform the call that the library sends to the standard input, which is a socket."""
    async with ServingHost(options) as host:
        with suppress(asyncio.CancelledError):
            await ControlServer(host).serve_socket(socket.socket(fileno=0))
