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
from typing import TYPE_CHECKING, Self, TypeVar

import msgspec

from peer.settings import NO_PEER_OPTIONS, PeerOptions, peer_settings
from trimaran.client import Client
from trimaran.clusters import Clusters
from trimaran.connection import Connection, connect_to_peer, is_peer_run
from trimaran.errors import TrimaranError
from trimaran.hints import command_line, shell_line
from trimaran.home import lock_holder
from trimaran.processes import restart_peer
from trimaran.settings import HomeOptions, options_of_home
from trimaran.verbs.verb import Runs, Verb

from .output import Output

if TYPE_CHECKING:
    from .own_peer import HostThread

TAKE_OVER_SECONDS = 0.5  # between two looks whether the command that runs the peer has ended
R = TypeVar("R")


class CommandConnection(Connection):
    def __init__(self, options: HomeOptions, peer_options: PeerOptions = NO_PEER_OPTIONS) -> None:
        super().__init__(options)
        self._peer_options = peer_options
        self._host: HostThread | None = None
        self._host_lock = threading.Lock()

    def to(self, options: HomeOptions) -> Self:
        return type(self)(options, self._peer_options)

    def close(self) -> None:
        super().close()
        with self._host_lock:
            host, self._host = self._host, None
        if host is not None:
            host.close()

    def _open(self, verb: Verb, *, is_first_attempt: bool) -> socket.socket:
        home = self.options.home_folder
        if verb.runs is Runs.IN_PEER:
            restart_peer(self.options)
        # The running peer would ask its own trackers. It gets the call only if that needs its session.
        names_other_trackers = not set(self.options.tracker_urls) <= set(options_of_home(home).tracker_urls)
        is_for_peer = verb.runs is not Runs.APART and not (names_other_trackers and is_first_attempt)
        if is_for_peer and (opened := connect_to_peer(home)) is not None:
            return opened
        ours, theirs = socket.socketpair()
        with self._host_lock:
            if self._host is None:
                from .own_peer import host_thread  # noqa: PLC0415 - the engine takes long to load

                self._host = host_thread(self.options, self._peer_options)
            self._host.serve(theirs)
        return ours


class CommandClient(Client):
    """`peer_options` count for a peer that the command runs itself."""

    def __init__(self, options: HomeOptions, peer_options: PeerOptions = NO_PEER_OPTIONS) -> None:
        super().__init__(Clusters(CommandConnection(options, peer_options)))
        if peer_options != NO_PEER_OPTIONS and options.trackers:
            peer_settings(options, peer_options)  # refuses wrong options, also while a peer runs

    def only_group(self) -> str:
        return self._clusters.only_group()

    def has_peer_run(self, group: str | None = None) -> bool:
        """Whether `trimaran peer run` serves this group, so that the command may end."""
        return bool(is_peer_run(self._clusters.of_group(group).options.home_folder))

    def serve(self, group: str | None, *, stands_for_peer_run: bool = False) -> None:
        """Be the peer of this group until Ctrl-C, or wait for the command that is. Return if `peer run` takes over."""
        connection = self._clusters.of_group(group)
        with suppress(KeyboardInterrupt):
            while not self.has_peer_run(group):
                holder = lock_holder(connection.options.home_folder)
                try:
                    if holder is None or holder.pid == os.getpid():
                        Client(Clusters(connection))._serve(stands_for_peer_run)
                except TrimaranError as error:
                    if error.code != "home-in-use":
                        raise
                time.sleep(TAKE_OVER_SECONDS)

    def serve_unless_peer_runs(self, group: str, out: Output) -> None:
        if self.has_peer_run(group):
            out.note("The running peer serves it.")
            return
        holder = lock_holder(self._clusters.of_group(group).options.home_folder)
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
                    raise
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
