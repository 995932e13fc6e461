"""`trimaran get LINK` for a link that `trimaran send` made. `get` (`commands/files.py`) calls it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from cluster.api.group_links import LinkError
from peer.api import Exit, PeerSettings
from peer.session.by_link import LinkSession, open_link_session
from peer.trackerless.file_link import FileLink, parse_file_link
from peer.trackerless.link_homes import home_for_receiving
from peer.trackerless.link_trackers import GROUP, KnownSwarms
from trimaran.commands.downloading import download
from trimaran.connections import serve_until_stopped
from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_size
from trimaran.output import Output
from trimaran.values import parse_rate

from .sources import GetOptions

LOOK_SECONDS = 0.5
ARRIVAL_SECONDS = 2.0  # for the others to hear of this copy, and to connect


async def get_by_link(text: str, options: GetOptions) -> int:
    """Download the file of a link. Then serve it to the others who download it now, because its sender may leave."""
    out = Output.of(options.common)
    link = _parse(text)
    home = options.common.home_folder
    settings = PeerSettings(
        home=home, trackers=(), up_bytes_per_second=parse_rate(options.up) if options.up else 0
    )
    out.note(f"{link.name}: {format_size(link.size_bytes)}, from whoever has it of those with this link.")
    places = options.meeting.places(out, lan_in_link=link.lan, dht_in_link=link.dht)
    link_home = home_for_receiving(home, link, Path(options.output))
    session = await open_link_session(settings, link_home, KnownSwarms.of_link(link), places)
    try:
        exit_code = await download(
            session, {(GROUP, link.name): options.only}, output=options.output, down=options.down,
            replace=options.replace, checksum=options.checksum, out=out,
        )  # fmt: skip
        if exit_code == Exit.DONE and isinstance(session, LinkSession):
            if options.seed:
                own = session.link(link.name, lan=link.lan, dht=link.dht)
                out.note(f"Complete. Sharing until Ctrl-C. A link that names this machine: {own}")
                await serve_until_stopped(session)
            else:
                await _serve_others(session, out)
    finally:
        await session.close()
    return exit_code


def _parse(text: str) -> FileLink:
    try:
        return parse_file_link(text)
    except LinkError as error:
        raise usage_error(error.message, error.hint) from error


async def _serve_others(session: LinkSession, out: Output) -> None:
    """Serve until no other peer downloads from this one, or until Ctrl-C."""

    def unfinished() -> int:
        return sum(receiver.is_here and receiver.share < 1 for receiver in session.receivers())

    with suppress(asyncio.CancelledError):
        await asyncio.sleep(ARRIVAL_SECONDS)
        if count := unfinished():
            out.note(
                f"Complete. {format_count(count, 'other')} still download{'s' if count == 1 else ''} it, also from this peer, "
                "which ends after that. Ctrl-C ends it now; the file stays."
            )
        while unfinished():  # noqa: ASYNC110
            await asyncio.sleep(LOOK_SECONDS)
