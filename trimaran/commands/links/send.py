"""`trimaran send`: a file or folder for whoever has the link, without an account and without trackers."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from state_machine.hints import command_line, shell_line
from trimaran.commands.arguments import MapPort, UploadLimit, check_not_empty
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import serve_until_stopped
from trimaran.formatting import format_count, format_size
from trimaran.output import Output
from trimaran.progress import ProgressDisplay
from trimaran.values import parse_host_port, parse_rate, parse_time

from .meeting import NO_MEETING_OPTIONS, MeetingOptions

if TYPE_CHECKING:
    from peer.api import PeerSettings, TrimaranError
    from peer.session.by_link import LinkSession
    from peer.trackerless.link_homes import LinkHome
    from peer.trackerless.meeting import MeetingPlace

LOOK_SECONDS = 0.2


async def send(
    path: Annotated[str, Parameter(help="A file or a folder.", validator=check_not_empty)],
    /,
    *,
    valid: Annotated[
        str,
        Parameter(name="--for", metavar="TIME", help="End after this time, like 2h or 1d. Else at Ctrl-C."),
    ] = "",
    exclude: Annotated[
        tuple[str, ...],
        Parameter(
            metavar="PATTERN", help="Leave out these files of a folder, as in a .gitignore. May be repeated."
        ),
    ] = (),
    all_files: Annotated[
        bool, Parameter(name="--all", negative="", help="Send files that look secret, too.")
    ] = False,
    new_link: Annotated[
        bool, Parameter(help="Make a new link. Nobody gets the file from this peer by the earlier one.")
    ] = False,
    port: Annotated[
        int | None, Parameter(help="Accept connections on this port. Else on a free one.")
    ] = None,
    address: Annotated[
        tuple[str, ...],
        Parameter(
            metavar="HOST:PORT",
            help="Put this address into the link, instead of those of this machine. May be repeated.",
        ),
    ] = (),
    up: UploadLimit = "",
    map_port: MapPort = False,
    meeting: MeetingOptions = NO_MEETING_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Send a file or a folder to whoever gets the link. Nobody needs an account or a tracker.

    The others need Trimaran, and type `trimaran get` and the link. They also get it from each other, so this command may
    end as soon as one of them has it all. The same path has the same link next time.

    Everything on the way is encrypted, and only who has the link can connect. A link cannot be taken back from who has
    got the file. If others cannot reach this machine, because it is behind a router: use `--map-port`, or forward a
    port there and name it with `--port` and `--address`.

    With `--lan` or `--dht`, the link also works for people who come after this machine has left or moved.
    """
    from peer.api import PeerSettings
    from peer.home.home import HomeInUseError
    from peer.trackerless.link_homes import home_for_sending
    from peer.trackerless.link_trackers import GROUP

    out = Output.of(common)
    valid_seconds = parse_time(valid) if valid else None
    source = Path(path).expanduser()
    settings = PeerSettings(
        home=common.home_folder,
        trackers=(),
        advertise=tuple(f"https://{_checked_address(each)}" for each in address),
        up_bytes_per_second=parse_rate(up) if up else 0,
        map_port=map_port,
    )
    try:
        home = await asyncio.to_thread(home_for_sending, common.home_folder, source, new_link=new_link)
    except HomeInUseError as error:
        raise _sent_already(path) from error
    session = await _open(settings, home, port, meeting.places(out))
    if session is None:
        raise _sent_already(path)
    try:
        with ProgressDisplay(out) as display:
            report = await session.share(
                source,
                GROUP,
                None,
                replace=False,
                algorithm="sha256",
                exclude=exclude,
                takes_secrets=all_files,
                on_progress=display.update,
            )
        if report.kept:
            out.note(f"Kept from the last time: {shell_line(*report.kept)}")
        link = session.link(report.name, lan=meeting.lan, dht=meeting.dht)
        if session.engine is not None and session.engine.port_mapping is not None:
            out.note(session.engine.port_mapping.report)
        document = {
            "link": str(link),
            "name": link.name,
            "kind": link.kind,
            "manifest_id": link.manifest_id,
            "size_bytes": link.size_bytes,
            "files": report.files,
            "addresses": link.addresses,
        }
        size = f"{format_count(report.files, 'file')}, {format_size(report.size_bytes)}"
        out.answer(
            document,
            lambda: out.lines(
                f"Send this link to those who shall get {link.name} ({size}):",
                "",
                f"  {link}",
                "",
                f"They install Trimaran and type: {command_line('get', 'LINK')}",
            ),
        )
        if report.left_out:
            out.note(f"Left out by patterns: {format_count(report.left_out, 'name')}.")
        out.note(
            f"Serving {f'for {valid}' if valid else 'until Ctrl-C'}. You can end it when one of them has it all: the others get it there."
        )
        reporting = asyncio.create_task(_report_receivers(session, link.size_bytes, out))
        async with asyncio.timeout(valid_seconds):  # ends the serving as Ctrl-C does
            await serve_until_stopped(session)
        reporting.cancel()
    finally:
        await session.close()


async def _open(
    settings: PeerSettings, home: LinkHome, port: int | None, places: list[MeetingPlace]
) -> LinkSession | None:
    """Start the peer that sends, on the port that it had before if that is free. Return None if another command runs it."""
    from msgspec.structs import replace

    from peer.api import TrimaranError
    from peer.session.by_link import LinkSession, open_link_session
    from peer.trackerless.link_trackers import KnownSwarms

    wanted = home.port if port is None else port
    session = await open_link_session(
        replace(settings, listen=f"0.0.0.0:{wanted}"), home, KnownSwarms(), places
    )
    if not isinstance(session, LinkSession):
        await session.close()
        return None
    try:
        await session.start_engine()
    except TrimaranError as error:
        await session.close()
        if error.code != "cannot-listen" or port is not None or not wanted:
            raise
        return await _open(settings, home, 0, places)
    if session.port != home.port:
        await asyncio.to_thread(replace(home, port=session.port).save)
    return session


async def _report_receivers(session: LinkSession, size_bytes: int, out: Output) -> None:
    """Show who downloads the file, and how much they have."""
    from peer.api import Progress, State

    shares: dict[str, float] = {}  # by address
    with ProgressDisplay(out) as display:
        while True:
            for receiver in session.receivers():
                who = receiver.address.removeprefix("https://") or receiver.peer_id[:12]
                before, shares[who] = shares.get(who), receiver.share
                if receiver.share == 1 and before != 1:
                    with display.hidden():
                        out.note(f"{who} has all of it.")
                elif before is None:
                    with display.hidden():
                        out.note(f"{who} downloads it.")
                display.update(
                    Progress(
                        group="",
                        name=who,
                        state=State.COMPLETE if receiver.share == 1 else State.DOWNLOADING,
                        done_bytes=round(receiver.share * size_bytes),
                        size_bytes=size_bytes,
                        rate_bytes_per_second=0,
                        seconds_left=None,
                        peers=1,
                        sources=[],
                    )
                )
            await asyncio.sleep(LOOK_SECONDS)


def _checked_address(text: str) -> str:
    parse_host_port(text, "--address")
    return text


def _sent_already(path: str) -> TrimaranError:
    from peer.api import Exit, TrimaranError

    return TrimaranError(
        f"Another command sends {path} already.",
        exit_code=Exit.CONFLICT,
        code="sent-already",
        hint="It has shown the link. To make a new link, end that command first.",
    )
