"""The `link` commands: public links, with which anybody can download a share over HTTP."""

from __future__ import annotations

import ipaddress
from typing import Annotated
from urllib.parse import urlsplit

from cyclopts import App, Parameter

from trimaran.formatting import format_size, format_time
from trimaran.hints import command_line
from trimaran.reports import GuestLinkReport
from trimaran.values import parse_time
from trimaran_cli.client import CommandClient, show_each_cluster
from trimaran_cli.commands.arguments import SharedName, check_not_empty
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output
from trimaran_cli.progress import ProgressDisplay

app = App(name="link", help="Create, list and revoke public download links.")


@app.command
def create(
    shared: SharedName,
    /,
    *,
    valid: Annotated[
        str,
        Parameter(name="--expires", metavar="TIME", help="Expire after this time, like 12h. Defaults to 7d."),
    ] = "7d",
    torrent: Annotated[
        str, Parameter(metavar="FILE", help="Also write a .torrent, for BitTorrent clients.")
    ] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Create a public link, with which anybody can download a share without Trimaran or an account.

    The link works in browsers and in programs like curl and aria2. The group's owner must allow public links (see
    `group config`). This device serves the download, so its daemon must be running and reachable.

    The link stops working when it expires or is revoked, when the share is deleted or unshared, and when you leave the group.

    For example:

        trimaran link create crew/trailer.mp4 --expires 12h
        trimaran link create crew/dataset --torrent dataset.torrent
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        with ProgressDisplay(out) as display:
            made = client.links.create(
                shared,
                valid_seconds=parse_time(valid, "--expires"),
                torrent=torrent or None,
                on_progress=display.update,
            )
        out.answer(made, lambda: _print_link(out, made))
        if made.torrent:
            out.note(f"{made.torrent} contains the link. You can send that file instead.")


def _print_link(out: Output, made: GuestLinkReport) -> None:
    until = format_time(made.expires_at)
    out.lines(made.url, "", f"Anybody with this link can fetch {made.group}/{made.name} until {until}.")
    if not made.encrypted:
        out.lines("It is not encrypted on the way: others on the network can read the link and the file.")
    if _is_local(made.url):
        out.lines("It has an address of your local network, so it works only there.")
    out.lines(f"To revoke it: {command_line('link revoke', made.link_id)}")


def _is_local(url: str) -> bool:
    """Whether the URL has an address that other networks cannot reach."""
    try:
        return ipaddress.ip_address(urlsplit(url).hostname or "").is_private
    except ValueError:
        return False  # a name


@app.command(name="list")
def list_links(*, common: CommonOptions = DEFAULTS) -> int:
    """List the public links of this device.

    For example:

        trimaran link list
    """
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
            ("ID", "NAME", "EXPIRES", "FETCHED", "LINK"),
            rows,
            empty=f"This device has no public links. To create one: {command_line('link create', 'GROUP/NAME')}",
        )
        for reason in dict.fromkeys(each.reason for each in found if each.reason):
            out.note(f"Not all links work now: {reason}.")

    return show_each_cluster(common, out, lambda client: client.links.list(), show)


@app.command
def revoke(
    link: Annotated[str, Parameter(help="The link, or its id.", validator=check_not_empty)],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Revoke a public link, and abort the downloads that use it.

    For example:

        trimaran link revoke 3f9c2a1b
    """
    with CommandClient(common) as client:
        ended = client.links.revoke(link)
    Output.of(common).answer(ended, f"Revoked the link to {ended.group}/{ended.name}.")
