"""`trimaran send`: a file or folder for whoever has the link, without an account and without trackers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trimaran.formatting import format_count, format_size
from trimaran.hints import command_line, shell_line
from trimaran.reports import SendReport
from trimaran.spool import NOTHING_KEPT, Spool
from trimaran.values import parse_host_port, parse_rate, parse_time
from trimaran_cli.client import CommandClient
from trimaran_cli.commands.arguments import LocalPath, MapPort, UploadLimit, check_not_empty
from trimaran_cli.commands.piped_input import is_stream, opened_stream
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output
from trimaran_cli.progress import ProgressDisplay

from .meeting import NO_MEETING_OPTIONS, MeetingOptions


def send(
    path: Annotated[LocalPath, Parameter(help="A file or a folder, or `-` for stdin.")],
    /,
    *,
    name: Annotated[
        str | None,
        Parameter(help="The name under which it arrives; else its own.", validator=check_not_empty),
    ] = None,
    valid: Annotated[
        str,
        Parameter(
            name="--expires", metavar="TIME", help="End after this time, like 2h or 1d. Else at Ctrl-C."
        ),
    ] = "",
    exclude: Annotated[
        tuple[str, ...],
        Parameter(
            metavar="PATTERN", help="Leave out these files of a folder, as in a .gitignore. May be repeated."
        ),
    ] = (),
    allow_secret: Annotated[
        tuple[str, ...],
        Parameter(metavar="PATTERN", help="Send these files although they look secret. May be repeated."),
    ] = (),
    dereference: Annotated[
        bool, Parameter(help="Send what links point to, if they lead out of the folder.")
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
            help="Put this address into the link, instead of those of this computer. May be repeated.",
        ),
    ] = (),
    limit_upload: UploadLimit = "",
    map_port: MapPort = False,
    meeting: MeetingOptions = NO_MEETING_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Send a file or a folder to whoever gets the link. Nobody needs an account or a tracker.

    The others need Trimaran, and type `trimaran get` and the link. They also get it from each other, so this command may
    end as soon as one of them has it all. The same path has the same link next time.

    Everything on the way is encrypted, and only who has the link can connect. A link cannot be taken back from who has
    got the file. If others cannot reach this computer, because it is behind a router: use `--map-port`, or forward a
    port there and name it with `--port` and `--address`.

    With `--lan` or `--dht`, the link also works for people who come after this computer has left or moved.

    `tar c . | trimaran send - --name x.tar` sends what a program writes. The link comes when that program has ended. Until
    this command ends, the input is kept in the home.

    For example:

        trimaran send holiday.mkv --expires 1d
    """
    out, reports = Output.of(common), []
    valid_seconds = parse_time(valid, "--expires") if valid else None
    for each in address:
        parse_host_port(each, "--address")

    def on_ready(report: SendReport) -> None:
        reports.append(report)
        display.close()
        _print_link(out, report)
        out.note(
            f"Serving {f'for {valid}' if valid else 'until Ctrl-C'}. You can end it when one of them has it all: the others get it there."
        )
        display.open()  # for the receivers

    def on_note(text: str) -> None:
        with display.hidden():
            out.note(text)

    try:
        with (
            CommandClient(common) as client,
            ProgressDisplay(out) as display,
            _as_file(path, name, client.home, display) as file,
        ):
            client.send(
                file,
                name=name,
                valid_seconds=valid_seconds,
                exclude=exclude,
                allow_secrets=allow_secret,
                dereference=dereference,
                new_link=new_link,
                port=port,
                addresses=address,
                map_port=map_port,
                up_bytes_per_second=parse_rate(limit_upload or "0"),
                meeting=meeting.places,
                on_ready=on_ready,
                on_progress=display.update,
                on_note=on_note,
            )
    except KeyboardInterrupt:
        if not reports:  # after that, it is the usual end
            raise


@contextmanager
def _as_file(path: Path, name: str | None, home: Path, display: ProgressDisplay) -> Iterator[Path]:
    """The path itself; for a pipe, a private file with its content, which is deleted at the end."""
    if not is_stream(path):
        yield path
        return
    with opened_stream(path, name) as (source, name):
        for folder in (home, home / "spool"):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with Spool(home / "spool") as spool:
            try:
                spool.fill(source, name, display.update)
                yield spool.path
            except KeyboardInterrupt as error:
                error.add_note(NOTHING_KEPT)
                raise


def _print_link(out: Output, report: SendReport) -> None:
    if report.kept:
        out.note(f"Kept from the last time: {shell_line(*report.kept)}")
    size = f"{format_count(report.files, 'file')}, {format_size(report.size_bytes)}"
    lines = (
        f"Send this link to those who shall get {report.name} ({size}):",
        "",
        f"  {report.link}",
        "",
        f"They install Trimaran and type: {command_line('get', 'LINK')}",
    )
    out.answer(report, lambda: out.lines(*lines))
    if report.left_out:
        out.note(f"Left out by patterns: {format_count(report.left_out, 'name')}.")
