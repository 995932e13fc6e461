"""The peer of this home, which runs while the menu is open, unless `trimaran start` keeps it running anyway.

The menu (`main.py`) starts and stops it. The settings that the user chooses in the menu are written to this process's
environment, where commands read them.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from rich.console import Console

from trimaran.errors import TrimaranError
from trimaran.formatting import format_count
from trimaran.hints import command_line
from trimaran.home import has_tracker, lock_holder
from trimaran.processes import BackgroundCommand
from trimaran.settings import HomeOptions
from trimaran_cli.client import CommandClient
from trimaran_cli.output import Output


class BackgroundProcesses:
    """Stops the peer at the end of the `with` block."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._peer: BackgroundCommand | None = None

    def __enter__(self) -> BackgroundProcesses:
        return self

    def __exit__(self, *_: object) -> None:
        if self._peer is not None and self._peer.is_alive:
            with suppress(OSError):  # the terminal may be gone
                self._console.print(
                    f"Sharing ends with the menu. To share without it, run: {command_line('peer run')}"
                )
            self._peer.stop()

    def knows_trackers(self) -> bool:
        return bool(HomeOptions().resolved().tracker_urls)

    def use_trackers(self, addresses: str, ca: str) -> None:
        """Use these trackers in all commands. Without a CA certificate the connections are not encrypted."""
        os.environ["TRIMARAN_TRACKERS"] = addresses
        if ca:
            os.environ["TRIMARAN_CA"] = str(Path(ca).expanduser().absolute())
        else:
            os.environ["TRIMARAN_INSECURE"] = "1"

    def signed_in_user(self) -> str | None:
        with CommandClient(HomeOptions().resolved()) as client:
            return client.account.saved().user

    def start_peer(self) -> None:
        """Start the home's peer unless it runs, so that downloads and shares continue between the commands."""
        common = HomeOptions().resolved()
        if (self._peer is not None and self._peer.is_alive) or lock_holder(common.home_folder):
            return
        self._peer = BackgroundCommand(
            *("peer", "run", "--home", str(common.home_folder)),
            log=common.home_folder / "peer.err",
            environment=common.environment(),
        )
        try:
            self._peer.wait_until_ready()
        except TrimaranError as error:
            Output().error(error)

    def summary(self) -> str:
        """The state of trackers and peer, for the menu's title."""
        common = HomeOptions().resolved()
        trackers = f"{format_count(len(common.tracker_urls), 'tracker')} known"
        if has_tracker(common.home_folder):  # it has several URLs
            trackers = "this home has a tracker"
        if self._peer is not None and self._peer.is_alive:
            return f"{trackers} · sharing while this menu is open"
        return f"{trackers} · a peer runs in this home" if lock_holder(common.home_folder) else trackers
