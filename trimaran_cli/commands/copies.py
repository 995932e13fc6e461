"""Keepers, the copies of a group's files, and the removed files that keepers hold."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Annotated

from cyclopts import Parameter

from trimaran.client import Client
from trimaran.errors import TrimaranError
from trimaran.formatting import format_count, format_names, format_size, format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.reports import CopyCount, JoinReport, Keeper, KeepReport, RemovedFile
from trimaran.values import parse_shared_name, parse_size
from trimaran_cli.client import CommandClient, show_each_cluster
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

from .arguments import GroupName, SharedName, Yes, check_name
from .keys import foresee
from .questions import agrees, confirm

SHOWN_MAX = 10
Forgotten = Annotated[bool, Parameter(help="On a keeper: the versions that the trackers have forgotten.")]


def keep(
    group: Annotated[
        str | None, Parameter(help="The group. Without it, list the kept groups.", validator=check_name)
    ] = None,
    folder: Annotated[
        str, Parameter(name="DIR", help="A new or empty folder; else ~/Trimaran/GROUP-kept.")
    ] = "",
    /,
    *,
    room: Annotated[
        str, Parameter(metavar="SIZE", help="At most this much for all files of the group, like 50G.")
    ] = "",
    common: CommonOptions = DEFAULTS,
) -> int:
    """Make this computer a keeper, so that the group can lose another one.

    Choose a computer that is usually on. It fetches each file that too few keepers hold, with its history, and holds removed
    files for 30 days. The current versions are plain, read-only files in DIR. It reads them again each month, and repairs
    damage from other peers. Nothing there is erased when you are removed from the group, or the group is deleted.

    The keeper of a plain member counts when an admin has accepted it. To change the room, or after you have moved DIR, run
    this command again. Without GROUP, it lists what this computer keeps.
    """
    out = Output.of(common)
    if not group:
        return show_each_cluster(
            common, out, lambda client: client.replicas.local(), lambda reports: _print_reports(out, reports)
        )
    room_bytes = parse_size(room) if room else None
    with CommandClient(common) as client:
        report = start_keeping(client, group, folder or None, room_bytes)
    out.answer(report, lambda: _print_reports(out, [report]))
    return 0


def start_keeping(
    client: CommandClient, group: str, folder: str | None, room_bytes: int | None
) -> KeepReport:
    if not client.has_lasting_peer(group):
        client.start()
    return client.replicas.add(group, folder, quota_bytes=room_bytes)


def unkeep(group: GroupName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Stop keeping a group. The files stay.

    Other keepers fetch what they lack. Leave this computer on until `trimaran status` says that the group can lose one.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        if warn_of_last_copies(client, out, group):
            confirm(f"Stop keeping {group}?", yes=yes)
        client.replicas.remove(group)
    out.answer({"group": group}, f"This computer does not keep {group} any more. The files stay.")


def _print_reports(out: Output, reports: list[KeepReport]) -> None:
    if not reports:
        out.note(f"This computer keeps no group. To keep one: {command_line('keep', 'GROUP')}")
    for report in reports:
        room = f" of {format_size(report.room_bytes)}" if report.room_bytes else ""
        coming = f", {report.coming} coming" if report.coming else ""
        out.lines(
            f"{report.group} is kept in {report.folder}: {format_count(report.files, 'file')}{coming}, "
            f"{format_size(report.used_bytes)}{room}.",
            *(f"  {line}" for line in keeper_lines(report)),
            *(f"  held back: {each.name}: {each.why}" for each in report.held_back[:SHOWN_MAX]),
            *(f"  {each.name} is in {each.path}" for each in report.elsewhere[:SHOWN_MAX]),
        )
        if max(len(report.held_back), len(report.elsewhere), len(report.forgotten)) > SHOWN_MAX:
            out.lines("  and more; --json lists all")


def keeper_lines(report: KeepReport) -> list[str]:
    """Say what the user must do for a keeper."""
    group = report.group
    lines = [f"The keeper of {group} does not work now: {report.reason}"] if report.reason else []
    if report.is_full:
        more = command_line("keep", group, room="SIZE")
        lines.append(
            f"The keeper of {group} is full. Make room on its disk or in `{command_line('trash')}`, or give it more: {more}"
        )
    for each in report.forgotten[:SHOWN_MAX]:
        versions = f"version{'s' * (len(each.versions) > 1)} {format_names(list(map(str, each.versions)))}"
        lines.append(
            f"This keeper has {group}/{each.name} in {versions}, which the trackers have forgotten. To let that go: "
            f"`{command_line('purge', f'{group}/{each.name}', forgotten=True)}`. To publish it: {command_line('restore', f'{group}/{each.name}', forgotten=True)}"
        )
    return lines


# --- for other commands -------------------------------------------------------------------------


def offer_to_keep(client: CommandClient, out: Output, report: JoinReport) -> None:
    """After `join`. A computer with a tracker is usually on, so its user is asked. Others but readers get the command."""
    if out.json or report.asked or report.role == "reader":
        return
    groups = [report.group] if report.group else report.groups
    kept, only_read = set(), set()
    with suppress(TrimaranError):
        own = client.groups.list(own=True)
        groups = groups or [each.name for each in own if each.role]
        only_read = {each.name for each in own if each.role == "reader"}
        if not report.home:  # else the name leads to another cluster
            kept = {each.group for each in client.replicas.local()}
    if not groups:
        out.note(
            f"When you are in a group, this computer can keep its files: {command_line('keep', 'GROUP')}"
        )
    for group in [each for each in groups if each not in kept | only_read][:SHOWN_MAX]:
        may_ask = sys.stdin.isatty() and not report.home and has_tracker(client.home_of(group))
        if may_ask and agrees(
            f"Shall this computer also keep the files of {group}, so that the group can lose another one?"
        ):
            _print_reports(out, [start_keeping(client, group, None, None)])
        else:
            keeping = command_line("keep", group, home=report.home)
            out.note(f"If this computer is usually on, it can keep the files of {group} safe: {keeping}")


def copies_text(copies: CopyCount | None) -> str:
    """Return a cell for a table, such as "3 (2 online)"."""
    if copies is None:
        return "-"
    online = f" ({copies.online} online)" if copies.online != copies.all else ""
    return f"{copies.all}{online}{', at risk' if copies.at_risk else ''}"


def warn_of_last_copies(client: Client, out: Output, group: str, keeper: str = "") -> bool:
    """Say what only a keeper has; by default this computer. Return whether there is something to say."""
    return bool(
        foresee(out, lambda: client.groups.consequences(group, "unkeep", keeper), yes=True).last_copies
    )


# --- the keepers of a group; `groups.py` has the names of these commands ------------------------


def copies(
    group: GroupName,
    count: Annotated[int | None, Parameter(name="NUMBER", help="Without it, show what is set.")] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Set how many keepers should hold each version (admins).

    The default is 2. While the group has fewer keepers, all of them hold it.
    """
    with CommandClient(common) as client:
        if count is not None:
            client.replicas.set(group, count)
        listed = client.replicas.list(group)
    text = f"{format_count(listed.copies, 'keeper')} should hold each version in {group}."
    if listed.wanted < listed.copies:
        text += f" It has {listed.wanted} now. {_how_to_keep(group)}"
    Output.of(common).answer({"copies": listed.copies, "wanted": listed.wanted}, text)


def keepers(
    group: GroupName,
    /,
    *,
    accept: Annotated[str, Parameter(metavar="KEEPER", help="Let this keeper of a member count.")] = "",
    remove: Annotated[str, Parameter(metavar="KEEPER", help="End this keeper. Its files stay.")] = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the keepers of a group, and accept or remove one (admins).

    Accept only computers that you trust to hold what they say: other keepers may delete surplus copies on their word. A
    keeper that is removed, or silent for a day, is replaced by another. If you remove one that is off, its copies
    are forgotten until it returns.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        if accept:
            client.replicas.approve(group, accept)
        if remove:
            if warn_of_last_copies(client, out, group, remove):
                confirm(f"Remove the keeper {remove}?", yes=yes)
            client.replicas.remove(group, remove)
        listed = client.replicas.list(group)
    out.answer_table(
        listed,
        ("KEEPER", "FILES", "STATE"),
        [(f"{each.user}/{each.computer}", each.files, _state(each)) for each in listed.keepers],
        empty=f"{group} has no keeper. {_how_to_keep(group)}",
    )


def _how_to_keep(group: str) -> str:
    return (
        f"A member, but no reader, can type on a computer that is usually on: {command_line('keep', group)}"
    )


def _state(keeper: Keeper) -> str:
    if not keeper.accepted:
        return "waits for an admin"
    if keeper.off_since:
        return f"off since {format_time(keeper.off_since)}{'' if keeper.counts else ', and no longer counts'}"
    return "in quarantine" if not keeper.counts else "full" if keeper.full else "online"


# --- removed files ------------------------------------------------------------------------------


def removed(
    group: Annotated[str | None, Parameter(help="A group, else your only one.", validator=check_name)] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the removed files that keepers still hold.

    One that is held by nobody cannot be restored. A plain member sees only those that were removed since they joined.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        listed = client.files.deleted(group := group or client.only_group())
    rows = [
        (
            e.name,
            e.file_id,
            format_size(e.size_bytes),
            e.versions,
            e.removed_by,
            format_time(e.kept_until),
            _held_by(e),
        )
        for e in listed
    ]
    columns = ("NAME", "ID", "SIZE", "VERSIONS", "REMOVED BY", "KEPT UNTIL", "HELD BY")
    out.answer_table(listed, columns, rows, empty=f"{group} has no removed file that you may see.")
    if any(each.keepers for each in listed) and not out.json:
        out.note(f"An admin can bring one back: {command_line('restore', f'{group}/NAME')}")


def _held_by(file: RemovedFile) -> str:
    return (
        ", ".join(
            f"{each.user}/{each.computer}{f' (off since {format_time(each.off_since)})' if each.off_since else ''}"
            for each in file.keepers
        )
        or "nobody"
    )


def restore(
    shared: SharedName,
    /,
    *,
    file_id: Annotated[
        int | None,
        Parameter(metavar="ID", help="Which of the removed files with this name; else the latest."),
    ] = None,
    forgotten: Forgotten = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Bring a removed file back from the keepers, with its history (admins).

    Trackers that were restored from a snapshot have forgotten later files and versions. A keeper holds on to them, and its
    `trimaran status` names them. On that keeper, `--forgotten` publishes them again.
    """
    out, (group, _) = Output.of(common), parse_shared_name(shared)
    with CommandClient(common) as client:
        listed = [] if forgotten else client.files.deleted(group)
        file = client.restore(shared, file_id=file_id, orphaned=forgotten)
    out.answer(file, f"{file.group}/{file.name} is back, as version {file.version}.")
    for each in listed:
        if (
            (each.name, each.file_id) == (file.name, file.file_id)
            and all(k.off_since for k in each.keepers)
            and not out.json
        ):
            out.note(f"No keeper that holds it is on. Switch one on: {_held_by(each)}.")


def purge(
    shared: SharedName,
    /,
    *,
    file_id: Annotated[
        int | None, Parameter(metavar="ID", help="Which of the removed files with this name.")
    ] = None,
    forgotten: Forgotten = False,
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Let the keepers delete a removed file now (admins)."""
    parse_shared_name(shared)  # a wrong name needs no question
    confirm(f"Nobody can restore {shared} afterwards. Purge it?", yes=yes)
    with CommandClient(common) as client:
        Output.of(common).answer(
            client.purge(shared, file_id=file_id, orphaned=forgotten),
            f"{shared} is purged. Members keep their own copies.",
        )
