"""The long-running peer, and its bandwidth limits.

`cli/main.py` calls the function of the command that the user gave.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter
from msgspec.structs import replace

from peer.api import Exit, LimitsChange, PeerSettings, TrimaranError
from state_machine.hints import command_line
from trimaran.background.account import sign_in_if_needed
from trimaran.background.join_requests import note_requests
from trimaran.background.peer import running_peer
from trimaran.background.tracker import running_tracker
from trimaran.common_options import DEFAULTS, CommonOptions, peer_settings
from trimaran.connections import peer_session, serve_until_stopped, signed_in
from trimaran.formatting import format_rate
from trimaran.output import Output
from trimaran.settings import is_cluster_of_home
from trimaran.values import parse_rate

from .arguments import Advertise, DownloadLimit, Listen, MapPort, UploadLimit, Yes
from .links.options import NO_GUEST_OPTIONS, GuestOptions
from .questions import confirm

app = App(name="peer", help="Run a peer, limit its bandwidth, and remove your other peers.")


@app.command
async def run(
    *,
    listen: Listen = "",
    advertise: Advertise = "",
    up: UploadLimit = "",
    down: DownloadLimit = "",
    map_port: MapPort = False,
    guests: GuestOptions = NO_GUEST_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Run this home's peer until Ctrl-C. It serves your shares, and continues unfinished downloads.

    It prints one line when it is ready. While it runs, other commands in the same home use it. If `trimaran start` has
    created a tracker in this home, the tracker runs too.
    """
    if await running_peer(common.home_folder) is not None:
        raise _home_in_use(common.home_folder)
    settings = peer_settings(common, listen=listen, advertise=advertise, up=up, down=down)
    settings = replace(settings, guests=guests.address, map_port=map_port)
    async with running_tracker(common, map_port=map_port) as (present, outside):
        trackers = peer_settings(present).trackers
        await _serve(present, replace(settings, trackers=trackers, tracker_report=outside.report))


async def _serve(common: CommonOptions, settings: PeerSettings) -> None:
    from peer.session.local import LocalSession

    out, requests_changed = Output.of(common), asyncio.Event()
    async with peer_session(common, replace(settings, on_join_requests=requests_changed.set)) as session:
        if not isinstance(session, LocalSession):
            raise _home_in_use(settings.home)
        if is_cluster_of_home(common):  # no other cluster gets the kept password
            await sign_in_if_needed(session, settings.home)
        peer_id = (await session.whoami()).peer_id

        def report_ready() -> None:
            out.answer(
                {"peer_id": peer_id, "listen": session.listen_address, "pid": os.getpid()},
                f"The peer {peer_id} serves at {session.listen_address} (process {os.getpid()}).",
            )

        notes = asyncio.create_task(note_requests(session.account, out, requests_changed))
        try:
            await serve_until_stopped(session, report_ready, is_peer_run=True)
        finally:
            notes.cancel()
            await asyncio.gather(notes, return_exceptions=True)


def _home_in_use(home: Path) -> TrimaranError:
    return TrimaranError(
        f"A peer already runs in the home {home}.",
        exit_code=Exit.CONFLICT,
        code="home-in-use",
        hint=f"Choose another home for this peer with --home, or stop the other one first: {command_line('stop')}",
    )


@app.command(name="list")
async def list_peers(*, common: CommonOptions = DEFAULTS) -> None:
    """List your peers: the homes in which you have signed in."""
    async with signed_in(common) as account:
        peers = (await account.trackers.list_peers()).peers
    out = Output.of(common)
    rows = [
        (
            peer.peer_id,
            peer.since,
            "this peer" if peer.current else "running" if peer.running else "stopped",
            ", ".join(peer.addresses),
        )
        for peer in peers
    ]
    out.answer(
        peers, lambda: out.table(("PEER", "SINCE", "STATE", "ADDRESSES"), rows, empty="You have no peers.")
    )


@app.command
async def remove(
    peer: Annotated[str, Parameter(help="The peer's id, from `trimaran peer list`.")],
    /,
    *,
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Remove one of your peers, such as that of a stolen machine. Its session and its transfers end at once.

    What it has downloaded stays on its disk.
    """
    confirm(f"Remove the peer {peer}, and end its session?", yes=yes)
    async with signed_in(common) as account:
        done = await account.write(
            ("remove-peer", peer), lambda key: account.trackers.remove_peer(peer, key=key)
        )
    Output.of(common).answer({"revision": done.revision}, f"The peer {peer} is removed.")


@app.command
async def limits(*, up: UploadLimit = "", down: DownloadLimit = "", common: CommonOptions = DEFAULTS) -> None:
    """Show this peer's bandwidth limits, or change them. A change is kept, and applies at once to a running peer."""
    change = LimitsChange(
        up_bytes_per_second=parse_rate(up) if up else None,
        down_bytes_per_second=parse_rate(down) if down else None,
    )
    async with peer_session(common) as session:
        current = await session.limits(change if up or down else None)
    Output.of(common).answer(
        current,
        f"up {_format_limit(current.up_bytes_per_second)}, down {_format_limit(current.down_bytes_per_second)}",
    )


def _format_limit(bytes_per_second: int) -> str:
    return format_rate(bytes_per_second) if bytes_per_second else "unlimited"
