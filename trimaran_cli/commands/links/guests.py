"""Guest links: making, listing and ending them."""

from __future__ import annotations

import ipaddress
from typing import Annotated
from urllib.parse import urlsplit

from cyclopts import Parameter

from peer.settings import PeerOptions
from trimaran.formatting import format_size, format_time
from trimaran.hints import command_line
from trimaran.reports import GuestLinkReport
from trimaran.values import parse_time
from trimaran_cli.client import CommandClient, show_each_cluster
from trimaran_cli.commands.arguments import SharedName, check_not_empty
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output
from trimaran_cli.progress import ProgressDisplay

from .options import NO_GUEST_OPTIONS, GuestOptions


def link(
    shared: SharedName,
    /,
    *,
    valid: Annotated[
        str, Parameter(name="--for", metavar="TIME", help="How long it works, like 12h or 7d (7d).")
    ] = "7d",
    torrent: Annotated[
        str, Parameter(metavar="FILE", help="Also write a .torrent, for BitTorrent clients.")
    ] = "",
    guests: GuestOptions = NO_GUEST_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make a link with which anybody can fetch a shared file, without Trimaran and without an account.

    The link opens in a browser, and in programs like curl and aria2. The owner of the group must allow such links:
    `trimaran group links GROUP on`. Your peer sends the file, so it must run, and others must reach this computer.

    The link ends with its time, when the file is removed from the group or from this peer, when you leave the group, and
    with `trimaran unlink`.
    """
    out = Output.of(common)
    with CommandClient(common, PeerOptions(guests=guests.address)) as client:
        with ProgressDisplay(out) as display:
            made = client.links.create(
                shared,
                valid_seconds=parse_time(valid, "--for"),
                torrent=torrent or None,
                on_progress=display.update,
            )
        out.answer(made, lambda: _print_link(out, made))
        if made.torrent:
            out.note(f"{made.torrent} contains the link. You can send that file instead.")
        client.serve_unless_peer_runs(made.group, out)


def _print_link(out: Output, made: GuestLinkReport) -> None:
    until = format_time(made.expires_at)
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


def links(*, common: CommonOptions = DEFAULTS) -> int:
    """List the guest links of this peer."""
    out = Output.of(common)

    def show(found: list[GuestLinkReport]) -> None:
        rows = [
            (
                each.link_id,
                f"{each.group}/{each.name}",
                format_time(each.expires_at),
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

    return show_each_cluster(common, out, lambda client: client.links.list(), show)


def unlink(
    link: Annotated[str, Parameter(help="The link, or its id.", validator=check_not_empty)],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """End a guest link, and the transfers that use it. What was fetched already stays with whoever has it."""
    with CommandClient(common) as client:
        ended = client.links.revoke(link)
    Output.of(common).answer(ended, f"The link to {ended.group}/{ended.name} has ended.")
