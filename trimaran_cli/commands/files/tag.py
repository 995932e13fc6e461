"""The `tag` command."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from trimaran.errors import usage_error
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.values import parse_time
from trimaran_cli.commands.common.arguments import NonEmpty, SharedPath, WaitTimeout
from trimaran_cli.commands.common.versions import At, from_local_path, version_at
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.progress import ProgressDisplay


def tag(
    shared: SharedPath,
    name: Annotated[NonEmpty | None, Parameter(name="TAG")] = None,
    /,
    *,
    move: bool = False,
    delete: bool = False,
    at: At = None,
    timeout: WaitTimeout = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Name a version and keep it, or list the tags of a share.

    GROUP/NAME@TAG works wherever GROUP/NAME@N does. So does GROUP/NAME@HASH, with the hash that this command prints.
    A tag can be moved, but a hash always names the same content.

    A tagged version is never pruned. Unless a replica has it, this device keeps it, whatever `history_size` is. With an
    access key, the command waits until a replica has it, and fails if the group has none.

    The share's editors may create tags. Its owner, admins, access keys and the member who set a tag may change it.

    For example:
        trimaran tag crew/model@7 v1.0
        trimaran tag crew/model@v1.0 stable --move
        trimaran tag crew/model v1.0 --delete
        trimaran tag crew/model

    Args:
        shared: A version, or a synced folder. Without @, the current one, after this device's latest saves.
        name: Letters, digits and `._+-`, but not a number alone. Without it, the tags are listed.
        move: Take the tag from the version that has it.
        delete: Delete the tag. Its version stays in the history.
    """
    if move and delete:
        raise usage_error("Specify either --move or --delete.")
    shared = from_local_path(common, shared)
    if name is None and delete and "@" in shared:
        shared, _, name = shared.rpartition("@")
    if name is None and (move or delete or at):
        example = command_line("tag", "GROUP/NAME", "TAG")
        raise usage_error("Specify the tag.", f"Write it after the share: {example}")
    out, client = common.output, common.client
    if name is None:
        _list_tags(common, shared)
        return
    shared = version_at(common, shared, at)
    if delete:
        result = client.untag(shared, name)
        out.result(result, f"Deleted the tag {name} of {result.shared}.")
        return
    with ProgressDisplay(out) as display:
        timeout_seconds = parse_time(timeout, "--timeout") if timeout else None
        result = client.tag(
            shared, name, move=move, timeout_seconds=timeout_seconds, on_progress=display.update
        )
    share, before = f"{result.group}/{result.name}", result.previous_version
    moved = f" instead of {before}" if before not in (0, result.version) else ""
    new = "" if before else "The new tag "
    lines = [
        f"{new}{share}@{name} is version {result.version}{moved}.",
        f"To pin its content: {share}@{result.manifest_id}",
    ]
    out.result(result, lines)
    out.note(*result.warnings)


def _list_tags(common: CommonOptions, shared: str) -> None:
    tagged = common.client.tags(shared)
    rows = [
        (name, version.version, format_time(version.shared_at), version.manifest_id)
        for version in tagged
        for name in version.tags
    ]
    common.output.result_table(
        tagged, ("TAG", "VERSION", "WHEN", "HASH"), rows, empty=f"{shared} has no tags."
    )
