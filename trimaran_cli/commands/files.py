"""Files of a group: sharing and listing them."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from peer.settings import PeerOptions, peer_settings
from trimaran.errors import Exit, TrimaranError, usage_error
from trimaran.formatting import format_count, format_size, format_time
from trimaran.hints import command_line, shell_line
from trimaran.reports import ShareReport
from trimaran.values import parse_shared_name, parse_time
from trimaran_cli.client import CommandClient
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output
from trimaran_cli.progress import ProgressDisplay

from .arguments import (
    Advertise,
    Listen,
    LocalPath,
    SharedName,
    UploadLimit,
    Yes,
    check_name,
    check_not_empty,
)
from .copies import copies_text
from .keys import peer_label
from .piped_input import is_stream, opened_stream
from .questions import confirm


def share(
    *paths: Annotated[
        LocalPath,
        Parameter(name="PATH", required=True, help="One or more files or folders, or `-` for stdin."),
    ],
    group: Annotated[
        str | None,
        Parameter(
            name=["--group", "-g"], help="The group that gets them; else your only one.", validator=check_name
        ),
    ] = None,
    name: Annotated[
        str | None, Parameter(help="Its name in the group; else its own name.", validator=check_not_empty)
    ] = None,
    replace: Annotated[
        bool, Parameter(help="Replace different content that is shared under this name.")
    ] = False,
    force: Annotated[
        bool, Parameter(help="Replace it even if that undoes a newer version of another member.")
    ] = False,
    message: Annotated[
        str, Parameter(name=["--message", "-m"], help="One line about this version, for its history.")
    ] = "",
    exclude: Annotated[
        tuple[str, ...],
        Parameter(
            metavar="PATTERN", help="Leave out these files of a folder, as in a .gitignore. May be repeated."
        ),
    ] = (),
    allow_secret: Annotated[
        tuple[str, ...],
        Parameter(metavar="PATTERN", help="Share these files although they look secret. May be repeated."),
    ] = (),
    watch: Annotated[
        bool | None,
        Parameter(
            negative="--no-watch",
            help="Share it again whenever it has changed and then been quiet for a while.",
        ),
    ] = None,
    dereference: Annotated[
        bool | None,
        Parameter(
            negative="--no-dereference", help="Share what links point to, if they lead out of the folder."
        ),
    ] = None,
    wait: Annotated[bool, Parameter(help="End only when the group's keepers have it.")] = False,
    timeout: Annotated[
        str, Parameter(metavar="TIME", help="Give up waiting after this time, like 30m, with exit code 7.")
    ] = "",
    listen: Listen = "",
    advertise: Advertise = "",
    up: UploadLimit = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> int:
    """Share files or folders with a group.

    Each path becomes a share of its own. If a path does not exist, nothing is shared. If some are refused,
    the others are shared, and the exit code is that of the first refusal.

    If `trimaran peer run` runs in this home, it serves the file, and this command ends at once. Otherwise this command
    serves the file until Ctrl-C. If the group already has the same content under this name, this peer becomes one more
    seeder. A group that does not exist yet is created; if you have other groups, you are asked first.

    While no tracker answers, the share waits in the peer, also across restarts. `status` shows it, and `unshare` ends it.

    Files that editors and systems leave behind in folders (`.DS_Store`, `Thumbs.db`, `.~lock.*#`, `*.swp`) are left out;
    `--exclude '!NAME'` takes them again. If a folder has files that look secret (`.env`, `.ssh`, `.git`, private keys),
    they are listed with the reason, and nothing is shared until you name each with `--exclude` or `--allow-secret`.

    A new version keeps the name and the options of the earlier one, and the command says which. `--exclude` and
    `--allow-secret` add to the patterns. To take a choice back, use `'!PATTERN'` or `--no-watch`.

    A relative symbolic link that stays inside the folder arrives as a link. Any other needs `--dereference`.

    `--watch` publishes each file when it has been quiet for 10 seconds. If most of the content is gone, it waits until you
    share the folder again with `--replace`.

    `--wait` needs a keeper on another computer (`trimaran keep`). When it ends, you can switch this computer off. It
    also waits for trackers that do not answer.

    `pg_dump | trimaran share - --name db.sql --replace` shares what a program writes. It is saved in `~/Trimaran/GROUP`, and
    the earlier version there goes to the trash. An empty input is refused. A new group needs `--yes`.
    """
    if any(map(is_stream, paths)) and (len(paths) > 1 or watch or exclude):
        raise usage_error(
            "The input is shared by itself, without --watch and --exclude. Nothing was read.",
            "Leave them out.",
        )
    if timeout and not wait:
        raise usage_error("--timeout is for --wait.", "Add: --wait")
    timeout_seconds = parse_time(timeout, "--timeout") if timeout else None
    if name is not None and len(paths) > 1:
        raise usage_error("--name is for one path.", "Share each path with a command of its own.")
    if len({path.absolute().name for path in paths}) < len(paths):
        raise usage_error(
            "Two of the paths have the same name. Nothing was done.",
            "Share one of them by itself, with --name.",
        )
    peer_settings(common)  # without trackers, all paths would fail alike
    for path in paths:
        path.expanduser().stat()  # a name with spaces and without quotes must share nothing
    out, errors, is_waiting = Output.of(common), [], False
    with CommandClient(common, PeerOptions(listen=listen, advertise=advertise, up=up)) as client:
        group = group or client.only_group()

        def share_one(path: Path, *, creates_group: bool) -> ShareReport:
            if is_stream(path):  # no question is asked: its answer would come from the data
                with opened_stream(path, name) as (source, given_name), ProgressDisplay(out) as display:
                    return client.share_stream(
                        source,
                        given_name,
                        group,
                        replace=replace or force,
                        message=message,
                        creates_group=yes,
                        wait=wait,
                        timeout_seconds=timeout_seconds,
                        on_progress=display.update,
                    )
            try:
                with ProgressDisplay(out) as display:
                    return client.share(
                        path,
                        group,
                        name=name,
                        replace=replace,
                        force=force,
                        message=message,
                        exclude=exclude,
                        # Naming one file is consent to share it, but several may come from the shell's `*`.
                        allow_secrets=allow_secret if allow_secret or len(paths) > 1 else None,
                        watch=watch,
                        dereference=dereference,
                        creates_group=creates_group,
                        wait=wait,
                        timeout_seconds=timeout_seconds,
                        on_progress=display.update,
                    )
            except TrimaranError as error:
                if error.code != "new-group":
                    raise
                confirm(f"{error.message} Create {group}?", yes=False)  # the user may have mistyped
            return share_one(path, creates_group=True)

        for path in paths:
            try:
                _print_share(out, report := share_one(path, creates_group=yes or not sys.stdin.isatty()))
                is_waiting |= report.is_waiting
                if watch and not out.json:
                    out.note("It is watched: changes are published by themselves.")
            except TrimaranError as error:
                if len(paths) == 1 or error.code in (
                    "declined",
                    "unauthenticated",
                    "cluster-unavailable",
                    "no-keeper",
                    "timeout",
                ):
                    raise
                out.error(error)
                errors.append(error)
        if wait and not errors and not out.json:
            out.lines("You can switch this computer off.")
        if (
            len(errors) < len(paths)
            and (watch or not wait)
            and not (is_waiting and client.has_lasting_peer(group))
        ):
            client.serve_unless_peer_runs(group, out)
    return errors[0].exit_code if errors else Exit.DONE


def _print_share(out: Output, report: ShareReport) -> None:
    if report.is_group_new:
        out.note(f"There was no group {report.group}, so it is created. You own it.")
    size = f"{format_count(report.files, 'file')}, {format_size(report.size_bytes)}"
    shared = f"{report.group}/{report.name}"
    waits = f"No tracker answers, so {shared} ({size}) waits. When one is back, this peer shares it as it is then."
    out.answer(report, waits if report.is_waiting else f"Sharing {shared}: {size}.")
    for warning in report.warnings:
        out.note(warning)
    if report.saved_at and not out.json:
        out.note(f"It is saved as {report.saved_at}.")
    if report.version > 1 and not out.json:
        out.note(f"This is version {report.version}.")
    if report.keepers and not out.json:
        out.note(f"{format_count(report.keepers, 'keeper')} {'has' if report.keepers == 1 else 'have'} it.")
    if report.kept:
        out.note(f"Kept from the earlier version: {shell_line(*report.kept)}")
    if report.left_out:
        out.note(f"Left out by patterns: {format_count(report.left_out, 'name')}.")


def unshare(shared: SharedName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Stop sharing a file from this peer. No copy is deleted.

    With only the name of a group that was deleted, or that you are no member of any more, remove all of its shares and
    unfinished downloads from this peer, and stop following it.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        if shared and "/" not in shared:
            confirm(f"Remove all of {shared} from this peer, and delete its unfinished downloads?", yes=yes)
            count = client.files.forget(shared)
            out.answer(
                {"removed": count}, f"Removed {format_count(count, 'row')} of {shared}. The files stay."
            )
        else:
            try:
                done = client.unshare(shared)
            except TrimaranError as error:
                if error.code != "last-copy":
                    raise
                if not out.json:
                    out.note(error.message)
                confirm("Nobody else can get it afterwards. Stop sharing it?", yes=yes)
                done = client.unshare(shared, force=True)
            out.answer(done, f"{shared} is no longer shared from this peer.")


def remove(shared: SharedName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Remove a shared file, or one version of it, from its group.

    The user who shared the file may do this, and so may the group's admins. Members keep their copies. Keepers that have the
    file hold it for 30 days, in which an admin can bring it back with `trimaran restore`. Without a keeper there is no undo.

    GROUP/NAME@3 withdraws only version 3, which its author may do, too. It must not be the current version.
    """
    parse_shared_name(shared)  # a wrong name needs no question
    confirm(
        f"Unless a keeper holds it, there is no undo. Remove {shared} from the group, for all members?",
        yes=yes,
    )
    with CommandClient(common) as client:
        Output.of(common).answer(
            client.rm(shared),
            f"{shared} is removed from the group. Members keep what they have fetched of it.",
        )


def files(
    group: Annotated[
        str | None,
        Parameter(
            help="A group, else your only one; or GROUP/FOLDER, a shared folder.",
            validator=lambda kind, given: check_name(kind, given and given.partition("/")[0]),
        ),
    ] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the files of a group, and how many computers have each.

    COPIES also counts computers that are off. A file is at risk unless two computers that were on within a day have it.

    With GROUP/FOLDER, list the files in a shared folder. While no tracker answers, list those that this peer knew.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        group = group or client.only_group()
        if "/" in group:
            top = client.files.stat(group)
            entries = client.files.entries(top, recursive=True) if top.kind == "folder" else [top]
            found = sorted(
                (each.path or each.name, each.size_bytes) for each in entries if each.kind == "file"
            )
            listed = [{"path": path, "size_bytes": size_bytes} for path, size_bytes in found]
            sizes = [(format_size(size_bytes), path) for path, size_bytes in found]
            out.answer_table(listed, ("SIZE", "NAME"), sizes, empty=f"{group} has no files.")
            if listed and not out.json:
                folder = "/".join(group.split("/")[:2])
                out.note(f"To download some of them: {command_line('get', f'{folder}/PATH')}")
            return
        files, hint = client.ls(group), f" To share one: {command_line('share', 'PATH', group=group)}"
        with suppress(TrimaranError):
            if not files and not out.json and client.groups.show(group).role == "reader":
                hint = ""
    out.answer_table(
        files,
        ("NAME", "KIND", "SIZE", "PIECES", "SEEDERS", "LEECHERS", "COPIES", "SHARED BY"),
        [
            (
                f.name,
                f.kind,
                format_size(f.size_bytes),
                f.pieces,
                f.seeders,
                f.leechers,
                copies_text(f.copies),
                f.shared_by,
            )
            for f in files
        ],
        empty=f"{group} has no files yet.{hint}",
    )
    _note_if_old(out, files[0].as_of if files else None)


def _note_if_old(out: Output, as_of: str | None) -> None:
    if as_of is not None:
        out.note(
            f"No tracker answers, so this is old: it is what this computer knew on {format_time(as_of)}."
        )


def versions(shared: SharedName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List the versions of a shared file, the oldest first.

    AVAILABLE says whether a running peer has all of a version. A replaced version stays listed for at least 30 days,
    but those of `share --watch` are thinned: to one for each hour, and after a day to one for each day.
    """
    with CommandClient(common) as client:
        listed = client.log(shared)
    rows = [
        (
            each.version,
            each.shared_by,
            format_time(each.shared_at),
            format_size(each.size_bytes),
            "yes" if each.seeders else "no",
            copies_text(each.copies),
            each.message,
        )
        for each in listed
    ]
    columns = ("VERSION", "SHARED BY", "WHEN", "SIZE", "AVAILABLE", "COPIES", "MESSAGE")
    Output.of(common).answer_table(listed, columns, rows, empty=f"{shared} has no versions.")


HOLDERS_SHOWN_MAX = 30


def info(shared: SharedName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Show a shared file and the peers that have it."""
    with CommandClient(common) as client:
        file = client.files.info(shared)
    out = Output.of(common)

    def print_for_people() -> None:
        pieces = f"{format_count(file.pieces, 'piece')} of {format_size(file.piece_bytes)}"
        out.lines(
            f"{file.group}/{file.name}  ({file.kind}, shared by {file.shared_by})",
            f"{format_size(file.size_bytes)} in {pieces}",
            f"manifest {file.manifest_id}",
        )
        out.table(
            ("PEER", "USER", "COMPLETE"),
            [(peer.peer_id[:12], peer_label(peer), "yes" if peer.complete else "no") for peer in file.peers],
            empty="At the moment no peer has it.",
        )
        if file.peers and (total := file.seeders + file.leechers) > len(file.peers):
            out.lines(f"These are {len(file.peers)} of {total} peers. {file.seeders} have all of it.")
        if file.copies is not None:
            kept = f"{file.copies.kept} of {format_count(file.copies.wanted, 'keeper')}"
            out.lines(
                f"Copies: {copies_text(file.copies)}. {f'Held by {kept}.' if file.copies.wanted else 'No keeper.'}"
            )
        holders = sorted(file.holders, key=lambda each: not each.kept)[:HOLDERS_SHOWN_MAX]
        for each in holders:
            state = f"off since {format_time(each.off_since)}" if each.off_since else "online"
            out.lines(f"  {each.user}/{each.computer}: {state}{', keeper' if each.kept else ''}")
        if more := len(file.holders) - len(holders):
            out.lines(f"  and {more} more; --json has all")

    out.answer(file, print_for_people)
    _note_if_old(out, file.as_of)
