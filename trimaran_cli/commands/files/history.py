from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter, validators

from state_machine.schema.names import is_sha256
from trimaran.client import Client
from trimaran.errors import Exit, NotFoundError, usage_error
from trimaran.formatting import format_names, format_size, format_time
from trimaran.hints import command_line
from trimaran.reports import Difference, HistoryEntry, Withdrawal
from trimaran.values import parse_path_in_group, parse_shared_name, split_version
from trimaran_cli.commands.common.arguments import NonEmpty, SharedName, SharedPath, Yes
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.commands.common.versions import At, from_local_path, version_at
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output
from trimaran_cli.progress import progress_notes

from .ls import format_copies

FileId = Annotated[
    int | None, Parameter(metavar="ID", help="Which deleted share of this name, as listed by `ls --deleted`.")
]
Orphaned = Annotated[
    bool, Parameter(help="On a replica: the versions that the trackers lost when they were restored.")
]


def log(
    shared: SharedPath,
    /,
    *,
    count: Annotated[
        int | None, Parameter(alias="-n", metavar="N", validator=validators.Number(gte=1))
    ] = None,
    since: Annotated[NonEmpty | None, Parameter(metavar="TIME")] = None,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the versions of a share or of one file, oldest first.

    AVAILABLE says whether a version can be restored now. With "maybe", online devices have parts of it. With "no",
    an offline device may have it. With "gone", no device has it.

    A tagged version is never pruned. One that was shared by hand stays for at least 30 days after it was replaced. In a
    synced folder, so do each file's last three earlier states, and its state before a deletion. Other saves are pruned
    to one per hour, and after a day to one per day.

    For example:

        trimaran log crew/model -n 5
        trimaran log crew/campaign/brief.odt --since yesterday

    Args:
        shared: A share, GROUP/NAME/PATH for one file or directory in it, or a path in a synced folder.
        count: List only this many of the newest.
        since: List only those from this time on, like 2027-01-05 or '3 hours ago'.
    """
    shared = from_local_path(common, shared)
    history = common.client.log(shared, count=count, since=since, on_note=progress_notes(common.output))
    has_tags = any(change.tags for change in history.changes)
    rows = [
        (
            change.version,
            *([", ".join(change.tags)] if has_tags else []),
            format_time(change.shared_at),
            "" if change.is_deleted else format_size(change.size_bytes),
            _availability(change),
            format_copies(change.copies),
            change.summary,
            change.message,
        )
        for change in history.changes
    ]
    columns = (
        "VERSION",
        *(["TAGS"] if has_tags else []),
        "WHEN",
        "SIZE",
        "AVAILABLE",
        "COPIES",
        "CHANGE",
        "MESSAGE",
    )
    empty = " since then." if since else ". Check the spelling of the path."
    if history.warnings:
        empty = " that are known here."
    common.output.result_table(history.changes, columns, rows, empty=f"{shared} has no versions{empty}")
    common.output.note(*history.warnings)


def _availability(change: HistoryEntry) -> str:
    if change.is_deleted:
        return ""
    return "gone" if change.is_gone else change.available


def diff(
    shared: Annotated[str, Parameter(name="GROUP/NAME@N")],
    other: Annotated[str | None, Parameter(name="GROUP/NAME@M")] = None,
    /,
    *,
    at: At = None,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the files that differ between two versions.

    No content is downloaded, but an online peer must have at least a part of each version.

    For example:

        trimaran diff crew/model@2
        trimaran diff crew/model@v1.0 crew/model@5
        trimaran diff crew/campaign/photos --at yesterday

    Args:
        shared: The earlier version. A /PATH may follow. Or a path in a synced folder, with @N or --at.
        other: The later version. Defaults to the current one.
    """
    shared = version_at(common, from_local_path(common, shared), at)
    found = common.client.diff(shared, other and from_local_path(common, other))
    rows = [
        (
            change.change,
            f"{change.old_path} -> {change.path}" if change.old_path else change.path,
            _sizes(change),
        )
        for change in found
    ]
    common.output.result_table(found, ("CHANGE", "PATH", "SIZE"), rows, empty="Both have the same content.")


def _sizes(difference: Difference) -> str:
    sizes = (format_size(size) for size in (difference.old_bytes, difference.new_bytes) if size is not None)
    return " -> ".join(dict.fromkeys(sizes))


def mv(shared: SharedName, new_name: str, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Rename a share within its group.

    Synced folders rename their working copies without a download. Public links to the share are revoked.

    The history stays, but a version number is never reused under one name. If the new name has been used before, the versions
    get new numbers, and the command lists them.

    For example:

        trimaran mv crew/draft.odt report.odt

    Args:
        new_name: Its new name.
    """
    file = common.client.mv(shared, new_name)
    renamed = f"{file.group}/{file.name}"
    lines = [f"Renamed {shared} to {renamed}."]
    if file.renumbered:
        changes = format_names([f"{old} is now {new}" for old, new in reversed(file.renumbered)])
        lines += [
            f"Its versions have new numbers, because {renamed} has already used the old ones: {changes}.",
            f"Change the scripts that name a version. To see all numbers: {command_line('log', renamed)}",
        ]
    if file.tags:
        lines.append(
            f"Its tags have moved with it. Programs, mirrors and jobs that name {shared} must now name {renamed}."
        )
    common.output.result(file, lines)


def rm(
    shared: SharedName,
    /,
    *,
    purge: bool = False,
    file_id: FileId = None,
    orphaned: Orphaned = False,
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> int:
    """Delete a share, one version of it, or one path in it, from its group.

    The share's owner and the group's admins can do this. Members keep their working copies. For 30 days, `restore` brings
    the share back from a replica or from any other device that still has it.

    GROUP/NAME@N withdraws only that version, which its author can do too. It must not be the current version. Files
    that no other version has are no longer served, and no device shares them again without asking its user.

    GROUP/NAME/PATH deletes a file or directory for everyone, even if the only device that has it is lost. With
    `--purge`, it also withdraws every state of that path from all versions, even if it is already deleted. The other
    files keep their history. If some versions could not be searched, the exit code is 7.

    `--purge` also works on a share that is already deleted. With `--file-id` or `--orphaned` it leaves the current
    share of that name alone.

    For example:

        trimaran rm crew/model
        trimaran rm crew/model@3
        trimaran rm crew/campaign/passwords.txt --purge
        trimaran rm crew/leaked.env --purge

    Args:
        purge: Also erase it from the replicas now (admins, and for a path the share's owner).
    """
    _, _, path = parse_path_in_group(shared)
    name = "" if path else parse_shared_name(shared)[1]
    is_version = split_version(name)[1] is not None or ("@" in name and is_sha256(name.rpartition("@")[2]))
    keeps_current = file_id is not None or orphaned
    if keeps_current and not purge:
        raise usage_error("--file-id and --orphaned need --purge.")
    if purge and is_version:
        raise usage_error(
            "--purge is for a whole share or a path. A withdrawn version is always erased from the replicas."
        )
    out = common.output
    if not purge:
        warning = "" if path else "Only an admin can restore it. "
        confirm(f"{warning}Delete {shared} from the group, for all members?", yes=yes)
        effect = "Synced folders move it to the trash." if path else "Members keep their working copies."
        done = common.client.rm(shared)
        out.result(done, f"Deleted {shared} from the group. {effect}")
    else:
        scope = "all versions" if path else "the group and its replicas"
        confirm(f"This cannot be undone. Purge {shared} from {scope}?", yes=yes)
        client = common.client
        if keeps_current or path:
            done = client.purge(shared, file_id=file_id, orphaned=orphaned, on_note=progress_notes(out))
        else:
            done = _delete_and_purge(client, out, shared)
        effect = (
            "Members keep the copies in their trash, so change any password in it."
            if path
            else "Members keep their working copies."
        )
        out.result(done, f"Purged {shared}. {effect}")
    out.note(*done.warnings)
    return Exit.UNFINISHED if purge and done.unread_versions else Exit.DONE


def _delete_and_purge(client: Client, out: Output, shared: str) -> Withdrawal:
    try:
        file_id = client.files.info(shared).file_id
    except NotFoundError:  # The share is already deleted.
        return client.purge(shared)
    client.rm(shared)
    out.note(f"Deleted {shared} from the group.")  # This holds even if the purge is denied.
    return client.purge(shared, file_id=file_id)


def restore(
    shared: SharedPath,
    /,
    *,
    previous: bool = False,
    at: At = None,
    deleted_in: Annotated[str, Parameter(metavar="N")] = "",
    message: Annotated[str, Parameter(alias="-m")] = "",
    file_id: FileId = None,
    orphaned: Orphaned = False,
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> int:
    """Bring back an earlier version or a deleted share.

    GROUP/NAME@N publishes the content of that version as a new version, and GROUP/NAME@N/PATH only that of one file or
    folder. Online devices must have the content between them, in a replica, a working copy or a trash. Synced folders
    update automatically, and other working copies with `get --replace`.

    `--previous` selects the version before the current one. It publishes a new version too, so running it twice undoes it.
    With GROUP/NAME/PATH, it selects the previous content of that path. A deleted path needs no version. A restored
    subfolder keeps the files that were added to it since.

    GROUP/NAME restores a deleted share with its history (admins only). Any device that still has it offers it again.
    For a shared folder that exists, or a subfolder, it brings back every deleted file in its last state. If no online
    device has some of them, the others are still restored, and the exit code is 7.

    Trackers that were restored from a snapshot have lost the later versions. Replicas keep those, and list them in
    `status`. On such a replica, `--orphaned` publishes them again.

    For example:

        trimaran restore crew/model --previous
        trimaran restore crew/model@3 -m "Version 4 fails on long inputs"
        trimaran restore crew/campaign@12/brief.odt
        trimaran restore crew/campaign --deleted-in 14
        trimaran restore crew/dataset

    Args:
        shared: A deleted share, NAME@N, NAME@N/PATH, or a path in a synced folder, which may end in @N.
        previous: Go back to the version before the current one.
        deleted_in: Bring back only the files that this version has deleted, or the versions N-M.
        message: With @N or --previous: one line for the history.
    """
    out, shared = common.output, version_at(common, from_local_path(common, shared), at)
    if orphaned:
        confirm(
            f"They replace the current version, even if it is newer. Publish the orphaned versions of {shared}?",
            yes=yes,
        )
    share = common.client.restore(
        shared,
        previous=previous,
        message=message,
        file_id=file_id,
        orphaned=orphaned,
        deleted_in=deleted_in,
        on_note=progress_notes(common.output),
    )
    if share.is_unchanged and not share.source_version:
        summary = f"Nothing was changed, because the history has no deleted files of {shared}."
        if deleted_in:
            summary = (
                f"Nothing was changed, because {shared} lacks no file that version {deleted_in} deleted."
            )
    elif share.is_unchanged:
        summary = f"Nothing was changed, because {shared} already has the content of version {share.source_version}."
    elif share.source_version:
        source = f"@{share.source_version}" if previous else ""
        summary = f"Restored {shared}{source} as the new version {share.version}."
    else:
        summary = f"Restored {shared}. Its current version is {share.version}."
    out.result(share, summary)
    if share.source_version and not share.is_unchanged:
        out.note(
            "Synced folders update automatically, unless they follow a tag. Update other working copies with `get --replace`."
        )
    out.note(*share.warnings)
    return Exit.UNFINISHED if share.unavailable_count else Exit.DONE
