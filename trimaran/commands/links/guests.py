"""Guest links: making, listing and ending them. `cli/main.py` calls the function of the command that the user gave."""

from __future__ import annotations

import ipaddress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

from cyclopts import Parameter

from state_machine.hints import command_line
from trimaran.commands.arguments import SharedName, check_not_empty
from trimaran.common_options import DEFAULTS, CommonOptions, peer_settings
from trimaran.connections import peer_session, serve_until_stopped
from trimaran.errors import usage_error
from trimaran.formatting import format_size
from trimaran.output import Output
from trimaran.progress import ProgressDisplay
from trimaran.values import parse_shared_name, parse_time

from .options import NO_GUEST_OPTIONS, GuestOptions

if TYPE_CHECKING:
    from peer.api import GuestLinkReport


async def link(
    shared: SharedName,
    /,
    *,
    valid: Annotated[
        str, Parameter(name="--for", metavar="TIME", help="How long it works, like 12h or 7d (7d).")
    ] = "7d",
    torrent: Annotated[
        str, Parameter(metavar="FILE", help="Also write a .torrent, for BitTorrent clients.")
    ] = "",
    metalink: Annotated[
        str, Parameter(metavar="FILE", help="Also write a .meta4, for programs like aria2.")
    ] = "",
    seed: Annotated[
        bool, Parameter(help="Also seed the torrent with libtorrent, and let its guests help each other.")
    ] = False,
    guests: GuestOptions = NO_GUEST_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make a link with which anybody can fetch a shared file, without Trimaran and without an account.

    The link opens in a browser, and in programs like curl and aria2. The owner of the group must allow such links:
    `trimaran group links GROUP on`. Your peer sends the file, so it must run, and others must reach this machine.

    The link ends with its time, when the file is removed from the group or from this peer, when you leave the group, and
    with `trimaran unlink`.
    """
    from msgspec.structs import replace

    group, name = parse_shared_name(shared)
    valid_seconds = parse_time(valid)
    if seed and not torrent:
        raise usage_error("--seed needs a torrent.", "Add: --torrent FILE")
    settings = replace(peer_settings(common), guests=guests.address)
    out = Output.of(common)
    async with peer_session(common, settings) as session:
        with ProgressDisplay(out) as display:
            made = await session.make_guest_link(
                group,
                name,
                valid_seconds,
                torrent=Path(torrent).expanduser().absolute() if torrent else None,
                metalink=Path(metalink).expanduser().absolute() if metalink else None,
                seed=seed,
                on_progress=display.update,
            )
        out.answer(made, lambda: _print_link(out, made))
        for path in filter(None, (made.torrent, made.metalink)):
            out.note(f"{path} contains the link. You can send that file instead.")
        if session.is_peer_run:
            return
        if session.is_remote:
            out.note("Another command in this home serves it. When that command ends, this one continues.")
        out.note(f"Serving until Ctrl-C. To serve in the background, run: {command_line('start')}")
        await serve_until_stopped(session)


def _print_link(out: Output, made: GuestLinkReport) -> None:
    until = f"{datetime.fromisoformat(made.expires_at).astimezone():%A %d %B, %H:%M}"
    out.lines(made.url, "", f"Anybody with this link can fetch {made.group}/{made.name} until {until}.")
    if not made.encrypted:
        out.lines("It is not encrypted on the way: others on the network can read the link and the file.")
    if _is_local(made.url):
        out.lines("It has an address of your local network, so it works only there.")
    out.lines(f"To end it: {command_line('unlink', made.link_id)}")


def _is_local(url: str) -> bool:
    """Whether the URL has an address that other networks cannot reach."""
    try:
        return ipaddress.ip_address(urlsplit(url).hostname or "").is_private
    except ValueError:
        return False  # a name


async def links(*, common: CommonOptions = DEFAULTS) -> None:
    """List the guest links of this peer."""
    async with peer_session(common) as session:
        found = await session.guest_links()
    out = Output.of(common)

    def print_for_people() -> None:
        rows = [
            (
                each.link_id,
                f"{each.group}/{each.name}",
                each.expires_at,
                format_size(each.fetched_bytes),
                each.url,
            )
            for each in found
        ]
        out.table(
            ("ID", "NAME", "ENDS", "FETCHED", "LINK"),
            rows,
            empty=f"This peer has no guest links. To make one: {command_line('link', 'GROUP/NAME')}",
        )
        for reason in dict.fromkeys(each.reason for each in found if each.reason):
            out.note(f"Not all links work now: {reason}.")

    out.answer(found, print_for_people)


async def unlink(
    link: Annotated[str, Parameter(help="The link, or its id.", validator=check_not_empty)],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """End a guest link, and the transfers that use it. What was fetched already stays with whoever has it."""
    async with peer_session(common) as session:
        ended = await session.end_guest_link(link)
    Output.of(common).answer(ended, f"The link to {ended.group}/{ended.name} has ended.")
