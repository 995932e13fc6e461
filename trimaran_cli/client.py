"""The library's client, as commands use it: while no peer runs, a command performs its calls in its own process.

So a command leaves nothing running, unless `start` has asked for a background peer.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import msgspec

from trimaran.client import Client
from trimaran.clusters import Clusters
from trimaran.connection import Connection, has_background_peer, peer_lifetime
from trimaran.errors import TrimaranError
from trimaran.hints import command_line, shell_line
from trimaran.home import lock_holder
from trimaran.processes import restart_peer
from trimaran.protocol import Lifetime
from trimaran.settings import HomeOptions
from trimaran.verbs.verb import Verb

from .output import Output

if TYPE_CHECKING:
    from .own_peer import HostThread

TAKE_OVER_SECONDS = 0.5  # between two looks whether the command that runs the peer has ended
R = TypeVar("R")


class CommandConnection(Connection):
    def __init__(self, options: HomeOptions) -> None:
        super().__init__(options)
        self._host: HostThread | None = None
        self._host_lock = threading.Lock()

    def close(self) -> None:
        super().close()
        with self._host_lock:
            host, self._host = self._host, None
        if host is not None:
            host.close()

    def _start_peer(self, options: HomeOptions) -> None:
        restart_peer(options)

    def _open_without_peer(self, verb: Verb, options: HomeOptions) -> socket.socket:
        return self._open_apart(options)

    def _open_apart(self, options: HomeOptions) -> socket.socket:
        ours, theirs = socket.socketpair()
        with self._host_lock:
            if self._host is None:
                from .own_peer import HostThread  # noqa: PLC0415 - the engine takes long to load

                self._host = HostThread(options)
            self._host.serve(theirs)
        return ours


class CommandClient(Client):
    def __init__(self, options: HomeOptions) -> None:
        super().__init__(Clusters(CommandConnection(options)))

    def only_group(self) -> str:
        return self._clusters.only_group()

    def home_of(self, group: str | None) -> Path:
        return self._clusters.of_group(group).options.home_folder

    def has_lasting_peer(self, group: str | None = None) -> bool:
        return peer_lifetime(self.home_of(group)) is Lifetime.LASTING

    def serve(self, group: str | None, *, is_lasting: bool = False) -> None:
        """Be the peer of this group until Ctrl-C, or wait for the process that is. Return if a lasting one takes over."""
        with suppress(KeyboardInterrupt):
            while not self.has_lasting_peer(group):  # being asked also keeps a peer that runs on demand
                holder = lock_holder(self.home_of(group))
                try:
                    if holder is None or holder.pid == os.getpid():
                        Client(Clusters(self._clusters.of_group(group)))._serve(is_lasting)
                except TrimaranError as error:
                    if error.code != "home-in-use":
                        raise
                time.sleep(TAKE_OVER_SECONDS)

    def serve_unless_peer_runs(self, group: str, out: Output) -> None:
        if has_background_peer(self.home_of(group)):
            out.note("The running peer serves it.")
            return
        holder = lock_holder(self.home_of(group))
        if holder is not None and holder.pid != os.getpid():
            out.note("Another command in this home serves it. When that command ends, this one continues.")
        out.note(f"Serving until Ctrl-C. To serve in the background, run: {command_line('start')}")
        self.serve(group)


def show_each_cluster(
    options: HomeOptions, out: Output, read: Callable[[Client], R], show: Callable[[R], None]
) -> int:
    """Print an overview of each cluster of the home, also if some cannot be read. Return the exit code.

    With `--json`, lists are joined. Any other report has those of the further clusters in `other_clusters`.
    """
    reports, exit_code = [], 0
    with CommandClient(options) as client:
        for cluster in client.clusters():
            if cluster.home != client.home and not out.json:
                out.lines("", f"In another cluster ({shell_line('--home', cluster.home)}):")
            try:
                reports.append(read(cluster))
            except TrimaranError as error:
                if len(client.clusters()) == 1:
                    raise  # so that its hint is completed
                out.error(error)
                exit_code = exit_code or error.exit_code
                continue
            if not out.json:
                show(reports[-1])
    if out.json and reports:
        first, *others = msgspec.to_builtins(reports)
        if isinstance(first, list):
            out.answer([row for rows in (first, *others) for row in rows], "")
        else:
            out.answer(first | {"other_clusters": others} if others else first, "")
    return exit_code
