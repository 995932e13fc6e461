"""The commands for the history of a file (`diff`, `revert`, `rename`), and for the trash."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from trimaran.formatting import format_count, format_names, format_size, format_time
from trimaran.hints import command_line
from trimaran.reports import Difference
from trimaran_cli.client import CommandClient
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

from .arguments import SharedName, Yes
from .questions import confirm

Below = Annotated[Path | None, Parameter(name="PATH", help="Only what was at or below this path.")]

trash = App(name="trash")


def diff(
    shared: Annotated[str, Parameter(name="GROUP/NAME@N", help="The earlier version.")],
    other: Annotated[
        str | None, Parameter(name="GROUP/NAME@M", help="The later one; else the current one.")
    ] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the files in which two versions differ.

    No content is downloaded. But a running peer must have each version, or a part of it.
    """
    with CommandClient(common) as client:
        found = client.diff(shared, other)
    rows = [
        (each.change, f"{each.old_path} -> {each.path}" if each.old_path else each.path, _sizes(each))
        for each in found
    ]
    Output.of(common).answer_table(
        found, ("CHANGE", "PATH", "SIZE"), rows, empty="Both have the same content."
    )


def _sizes(difference: Difference) -> str:
    sizes = (format_size(each) for each in (difference.old_bytes, difference.new_bytes) if each is not None)
    return " -> ".join(dict.fromkeys(sizes))


def revert(
    shared: Annotated[str, Parameter(name="GROUP/NAME@N", help="The version to go back to.")],
    /,
    *,
    message: Annotated[
        str, Parameter(name=["--message", "-m"], help="One line about why, for the history.")
    ] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Publish the content of an earlier version as a new one.

    A running peer must have all of it, in a copy or in its trash. Followers get the new version by themselves, and so
    does a copy that this computer watches. Other copies get it with `get --replace`.
    """
    with CommandClient(common) as client:
        file = client.restore(shared, message=message)
    out = Output.of(common)
    out.answer(file, f"{file.group}/{file.name} is version {file.version} now, with the content of {shared}.")
    for warning in file.warnings:
        out.note(warning)


def rename(
    shared: SharedName,
    new_name: Annotated[str, Parameter(help="Its new name.")],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Give a shared file another name in its group.

    Followers rename their copies, and fetch nothing. Its guest links end.

    Its versions stay, but their numbers may change: a name never gets a number twice. So if you rename a file back, or to
    the name of an earlier file, `NAME@2` in a script stops working. The command says when that has happened.
    """
    with CommandClient(common) as client:
        file = client.mv(shared, new_name)
    out, renamed = Output.of(common), f"{file.group}/{file.name}"
    lines = [f"{shared} is {renamed} now."]
    if file.renumbered:
        changes = format_names([f"{old} is now {new}" for old, new in reversed(file.renumbered)])
        lines += [
            f"Its versions have new numbers, because {renamed} has had the old ones: {changes}.",
            f"Change the scripts that name a version. To see all numbers: {command_line('versions', renamed)}",
        ]
    out.answer(file, lambda: out.lines(*lines))


@trash.default
@trash.command(name="list")
def list_trash(below: Below = None, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List what new versions have replaced or dropped on this computer.

    It stays for 30 days, in `.trimaran/trash` beside each download. When room runs out, `replaced` files go early.
    `dropped` ones never do, nor those that you had `changed` or `shared`.
    """
    with CommandClient(common) as client:
        listed = client.trash.list(below)
    rows = [
        (
            each.id,
            format_time(each.trashed_at),
            each.reason,
            each.version,
            format_size(each.size_bytes),
            each.path,
        )
        for each in listed
    ]
    out = Output.of(common)
    out.answer_table(
        listed, ("ID", "WHEN", "WHY", "VERSION", "SIZE", "PATH"), rows, empty="The trash is empty."
    )
    if listed and not out.json:
        out.note(f"To bring something back: {command_line('trash restore', 'ID')}")


@trash.command
def restore(
    what: Annotated[
        Path, Parameter(name="ID|PATH", help="An id from the list, or the path of a file or folder.")
    ],
    /,
    *,
    output: Annotated[
        Path | None, Parameter(name=["--output", "-o"], help="Put it into this folder, not where it was.")
    ] = None,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Move something out of the trash.

    A path brings back the newest of each file that was at or below it. Nothing is overwritten: a file whose place is taken
    stays in the trash.
    """
    with CommandClient(common) as client:
        found = client.trash.restore(what, output)
    out, restored = Output.of(common), [each for each in found if not each.stays]
    where = restored[0].stored_at if len(restored) == 1 else format_count(len(restored), "file")
    out.answer(found, f"Restored {where}.")
    if staying := [each.path for each in found if each.stays]:
        out.note(
            f"Still in the trash, because something is in its place: {format_names(staying)}. "
            f"To restore it elsewhere: {command_line('trash restore', what, output='restored')}"
        )


@trash.command
def empty(below: Below = None, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Delete what is in the trash, for good."""
    with CommandClient(common) as client:
        listed = client.trash.list(below)
        if listed:
            own = sum(each.reason in ("changed", "shared") for each in listed)
            yours = f", {own} of them your own" if own else ""
            confirm(f"Delete {format_count(len(listed), 'file')} for good{yours}?", yes=yes)
        deleted = client.trash.empty(below)
    size = format_size(sum(each.size_bytes for each in deleted))
    Output.of(common).answer(deleted, f"Deleted {format_count(len(deleted), 'file')}, {size}.")
