"""The `sync` commands: folders that stay in sync with a group.

The daemon, Trimaran's background process, does the syncing; these commands only configure it and print its
state. A share is a named, versioned file or folder in a group. In a `SyncFolder`, `here` counts the shares
that are up to date and `coming` the pending ones, and `reason` is empty unless syncing is stalled. A size of
0 is unlimited. The docstrings of the commands are their `--help` text.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Annotated

from cyclopts import App, Parameter

from trimaran.formatting import format_count, format_size
from trimaran.hints import command_line
from trimaran.reports import SyncFolder, SyncMode
from trimaran.values import parse_size
from trimaran_cli.client import CommandClient, show_each_cluster
from trimaran_cli.commands.common.arguments import check_name
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output, abridged
from trimaran_cli.progress import ProgressDisplay

SHOWN_MAX = 10

Synced = Annotated[
    str,
    Parameter(
        name="TARGET",
        help="GROUP, or in send-only mode GROUP/NAME.",
        validator=lambda kind, given: check_name(kind, given.partition("/")[0]),
    ),
]

app = App(name="sync", help="Keep folders in sync with a group.")


@app.command
def add(
    shared: Synced,
    folder: Annotated[str, Parameter(name="DIR", help="The folder. Defaults to ~/Trimaran/GROUP.")] = "",
    /,
    *,
    mode: Annotated[
        SyncMode, Parameter(help="Which way changes flow. Defaults to receive-only.")
    ] = "receive-only",
    include: Annotated[
        tuple[str, ...],
        Parameter(metavar="PATTERN", help="Sync only these files, as in a .gitignore. May be repeated."),
    ] = (),
    exclude: Annotated[
        tuple[str, ...],
        Parameter(metavar="PATTERN", help="Skip these files, as in a .gitignore. May be repeated."),
    ] = (),
    max_size: Annotated[str, Parameter(metavar="SIZE", help="Skip files larger than this, like 20G.")] = "",
    quota: Annotated[str, Parameter(metavar="SIZE", help="Use at most this much space, like 50G.")] = "",
    from_now: Annotated[bool, Parameter(help="Skip what was shared before now.")] = False,
    command: Annotated[
        str, Parameter(name="--exec", metavar="COMMAND", help="Run this after each version is complete.")
    ] = "",
    allow_secret: Annotated[
        tuple[str, ...],
        Parameter(metavar="PATTERN", help="Send these files although they look secret. May be repeated."),
    ] = (),
    dereference: Annotated[
        bool | None,
        Parameter(negative="--no-dereference", help="Send the targets of links that lead out of the folder."),
    ] = None,
    foreground: Annotated[
        bool, Parameter(help="Run the daemon in this process. For containers and services.")
    ] = False,
    common: CommonOptions = DEFAULTS,
) -> int | Awaitable[None]:
    """Keep a folder in sync with a group.

    **receive-only** downloads each version of the group's shares, and changes only the files that differ. Replaced files
    stay in the trash for 30 days, and count towards `--quota`. Local changes stay. If the group changes the same file, its
    version is saved as `NAME.conflict.EXT`. A share that you delete locally stays deleted until you `get` it.

    **mirror** also undoes local changes within a minute, and moves them to the trash. DIR must be new or empty, or contain
    only the group's files.

    **send-only** publishes DIR as the share GROUP/NAME, and again whenever a changed file has been quiet for 10 seconds.
    If most of the content disappears, it waits until you run `share --replace`.

    Shares are skipped if they would fill the disk, or contain unsafe paths such as `.git` and `.vscode`.

    The shell runs the `--exec` command in `/`, with `TRIMARAN_EVENT_GROUP`, `_NAME`, `_VERSION` and `_PATH` set. It runs at
    least once for each version, including those already present, and the next update waits for it. If it fails or takes an
    hour, it is retried, and members can read its last line in `rollout`.

    To change options, run the command again with all the options that you want.

    For example:

        trimaran sync add crew ~/Crew --exclude '*.iso'
        trimaran sync add prod /srv/models --mode mirror --exec /usr/local/bin/reload
        trimaran sync add crew/campaign ~/Campaign --mode send-only
    """
    out = Output.of(common)
    max_size_bytes, quota_bytes = parse_size(max_size or "0"), parse_size(quota or "0")

    def begin() -> None:
        with CommandClient(common) as client, ProgressDisplay(out) as display:
            report = client.sync.add(
                shared,
                folder or None,
                mode=mode,
                include=include,
                exclude=exclude,
                max_size_bytes=max_size_bytes,
                quota_bytes=quota_bytes,
                from_now=from_now,
                command=command,
                allow_secrets=allow_secret,
                dereference=dereference,
                on_progress=display.update,
            )
        out.result(report, lambda: _print_folders(out, [report]))

    if not foreground:
        begin()
        return 0
    from trimaran_cli.foreground import run_in_foreground  # noqa: PLC0415 - the engine takes long to load

    return run_in_foreground(common, begin, out.note)


@app.command
def remove(shared: Synced, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Stop syncing a folder. The files stay.

    For example:

        trimaran sync remove crew
        trimaran sync remove crew/campaign
    """
    with CommandClient(common) as client:
        client.sync.remove(shared)
    Output.of(common).result({"removed": shared}, f"Stopped syncing {shared}. The files stay.")


@app.command(name="list")
def list_folders(*, common: CommonOptions = DEFAULTS) -> int:
    """List the synced folders, with their conflicts and skipped shares.

    For example:

        trimaran sync list
    """
    out = Output.of(common)
    return show_each_cluster(
        common, out, lambda client: client.sync.list(), lambda reports: _print_folders(out, reports)
    )


def folder_summary(report: SyncFolder) -> str:
    """Return one line with the location, mode and state of a synced folder."""
    if report.mode == "send-only":
        return f"{report.group}/{report.name} in {report.folder} (send-only): {report.reason or 'watching'}"
    parts = [f"{format_count(report.here, 'share')} {'present' if report.reason else 'up to date'}"]
    if report.coming:
        parts.append(f"{report.coming} pending")
    if report.skipped:
        parts.append(f"{len(report.skipped)} skipped")
    if report.reason:
        parts.append(f"stalled: {report.reason}")
    return f"{report.group} in {report.folder} ({report.mode}): {', '.join(parts)}"


def _print_folders(out: Output, reports: list[SyncFolder]) -> None:
    if not reports:
        out.note(f"This device syncs no folders. To add one: {command_line('sync add', 'GROUP')}")
    for report in reports:
        details = [f"include: {pattern}" for pattern in report.include]
        details += [f"exclude: {pattern}" for pattern in report.exclude]
        if report.command:
            running = f" (running for {report.command_runs_for})" if report.command_runs_for else ""
            details.append(f"exec: {report.command}{running}")
        if report.unlisted_reason:
            details.append(f"not listed by `rollout`: {report.unlisted_reason}")
        if report.old_versions:
            size = format_size(report.old_versions_bytes)
            details.append(f"trash: {format_count(report.old_versions, 'file')}, {size}")
        for problems in (
            [f"exec failed: {failure.name}: {failure.why}" for failure in report.command_failures],
            [f"conflict: {conflict.path}: {conflict.why}" for conflict in report.conflicts],
            [f"skipped: {share.name}: {share.why}" for share in report.skipped],
        ):
            details += abridged(problems, SHOWN_MAX, "--json lists all")
        out.lines(folder_summary(report), *(f"  {line}" for line in details))
