"""The long-running peer, and its bandwidth limits."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Annotated

from cyclopts import App, Parameter

from trimaran.errors import TrimaranError
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.protocol import Lifetime
from trimaran.reports import OwnPeer
from trimaran_cli.client import CommandClient
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

from .arguments import Advertise, DownloadLimit, Listen, MapPort, UploadLimit, Yes
from .groups import note_unaware_peers
from .keys import ending_keys, foresee
from .status import request_line

app = App(name="peer", help="Run a peer, and remove your other computers.")


@app.command
def run(
    *,
    listen: Listen = "",
    advertise: Advertise = "",
    limit_upload: UploadLimit = "",
    limit_download: DownloadLimit = "",
    map_port: MapPort = False,
    on_demand: Annotated[bool, Parameter(show=False)] = False,  # see `trimaran.processes.start_peer`
    common: CommonOptions = DEFAULTS,
) -> Awaitable[None]:
    """Run this home's peer until Ctrl-C. It serves your shares, and continues unfinished downloads.

    It prints one line when it is ready. While it runs, other commands in the same home use it. If `trimaran start` has
    created a tracker in this home, the tracker runs too.
    """
    tell_ready = _detach() if on_demand else lambda: None
    from trimaran_cli.own_peer import run_peer  # noqa: PLC0415 - the engine takes long to load

    out = Output.of(common)

    def report_ready(peer_id: str, address: str) -> None:
        out.answer(
            {"peer_id": peer_id, "listen": address, "pid": os.getpid()},
            f"The peer {peer_id} serves at {address} (process {os.getpid()}).",
        )
        tell_ready()

    return run_peer(
        common.with_flags(
            listen=listen,
            advertise=advertise,
            limit_upload=limit_upload,
            limit_download=limit_download,
            map_port=map_port,
        ),
        lifetime=Lifetime.ON_DEMAND if on_demand else Lifetime.LASTING,
        on_ready=report_ready,
        on_request=lambda request: out.note(request_line(request)),
    )


def _detach() -> Callable[[], object]:
    """Go on in a child process. This process ends when the child calls the returned function, or with its exit code."""
    reading, writing = os.pipe()
    if child := os.fork():
        os.close(writing)
        os._exit(0 if os.read(reading, 1) else os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return lambda: os.write(writing, b"!")


@app.command(show=False)
def answer(*, common: CommonOptions = DEFAULTS) -> Awaitable[None]:
    """Perform one call of the library (`trimaran.processes.helper_process`)."""
    from trimaran_cli.own_peer import answer_one_call  # noqa: PLC0415

    return answer_one_call(common)


@app.command(name="list")
def list_peers(*, common: CommonOptions = DEFAULTS) -> None:
    """List your computers: the homes in which you have signed in."""
    with CommandClient(common) as client:
        peers = client.peers.list()
    names = {peer.peer_id: peer.name or peer.peer_id for peer in peers}
    rows = [
        (
            names[peer.peer_id] + (f" (copy of {names[peer.copy_of]})" if peer.copy_of in names else ""),
            format_time(peer.since),
            "this computer" if peer.current else "running" if peer.running else "stopped",
            _origin(peer, names),
            ", ".join(peer.addresses),
        )
        for peer in peers
    ]
    Output.of(common).answer_table(
        peers, ("COMPUTER", "SINCE", "STATE", "ADDED BY", "ADDRESSES"), rows, empty="You have no computers."
    )


def _origin(peer: OwnPeer, names: dict[str, str]) -> str:
    through = peer.added_through and f"{peer.added_through} (removed)"
    return ", from ".join(filter(None, (through, names.get(peer.added_by or "")))) or "-"


def _came_from(removed: OwnPeer, peers: list[OwnPeer]) -> list[OwnPeer]:
    """Return the other computers that a thief of `removed` may have added. One without a link may have used its password."""
    found = {
        each.peer_id
        for each in peers
        if each.added_through == (removed.name or removed.peer_id)
        or (not each.added_by and each.since >= removed.since)
    }
    while more := {each.peer_id for each in peers if each.added_by in found} - found:
        found |= more
    return [each for each in peers if each.peer_id in found and not each.current]


@app.command
def remove(
    peer: Annotated[str, Parameter(help="The computer's name from `trimaran peer list`, or its peer's id.")],
    /,
    *,
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Remove one of your computers, such as a stolen one. Its session, its password and its transfers end at once.

    So do the homes that were copied from it, except this one, your unused links, and your access keys. What it has downloaded stays on its
    disk. It names the peers that have not confirmed this, and the computers that came from the removed one, which stay. It
    says what to do if that computer ran a tracker.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        removed = added = after = None
        with suppress(TrimaranError):  # the removal says what is wrong
            removed = next((each for each in client.peers.list() if peer in (each.name, each.peer_id)), None)
        ending = foresee(out, lambda: client.peers.consequences(removed.peer_id if removed else ""), yes=yes)
        question = f"Remove the computer {peer}, and the homes that were copied from it?"
        with ending_keys(out, ending.keys, yes=yes, question=question):
            done = client.peers.remove(peer)
        with suppress(TrimaranError):  # the computer is removed anyway
            added = _came_from(removed, client.peers.list()) if removed else None
            after = client.peers.after_removal()
    unaware, trackers = (after.unaware, after.trackers) if after else (None, None)
    out.answer(
        {"revision": done.revision, "unaware": unaware, "trackers": trackers, "added": added},
        f"The computer {peer} is removed.",
    )
    note_unaware_peers(out, unaware, peer)
    if added is None:
        out.note(f"The computers that came from {peer} stay. See them: {command_line('peer list')}")
    elif added:
        out.note(
            f"These computers may have come from {peer}, and stay. If it was stolen, remove each that is newer than "
            "the theft, also if you know its name:"
        )
        for each in added:
            name = each.name or each.peer_id
            out.note(f"  {name}, since {format_time(each.since)}: {command_line('peer remove', name)}")
    if trackers:
        for line in _tracker_advice(peer, trackers):
            out.note(line)


def _tracker_advice(computer: str, trackers: dict[str, str]) -> tuple[str, ...]:
    """The trackers know whose each node is, but not on which of that user's computers it runs."""
    named = " or ".join(f"{node} ({url})" for node, url in trackers.items())
    node = next(iter(trackers)) if len(trackers) == 1 else "NODE"
    return (
        f"If {computer} ran your tracker {named}, it has the key of the CA, and still controls the whole cluster. "
        "To end that, type on a computer that has another tracker:",
        f"  {command_line('cluster remove', node)}",
        f"  {command_line('cluster ca rotate')}",
        f"Then look for what a thief has added: {command_line('cluster log')}",
    )
