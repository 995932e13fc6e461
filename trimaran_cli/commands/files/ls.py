"""The `ls` command: the shares of a group, the files in a share, deleted shares, and the peers of a share.

Peers are the online devices in a swarm, whereas holders are all devices with a complete copy, including offline ones.
"""

from __future__ import annotations

import re
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Annotated

from cyclopts import Parameter
from pathspec import GitIgnoreSpec

from trimaran.client import Client
from trimaran.errors import NotFoundError, TrimaranError, usage_error
from trimaran.formatting import format_count, format_size, format_time, format_user
from trimaran.hints import command_line
from trimaran.reports import CopyCount, Device, Entry, FileInfo
from trimaran.values import strip_scheme
from trimaran_cli.commands.common.arguments import check_name
from trimaran_cli.commands.common.versions import At, version_at
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output, abridged, peer_label
from trimaran_cli.progress import progress_notes

HOLDERS_SHOWN_MAX = 30


def ls(
    path: Annotated[
        str | None,
        Parameter(
            validator=lambda kind, given: check_name(kind, given and strip_scheme(given).partition("/")[0])
        ),
    ] = None,
    /,
    *,
    recursive: Annotated[bool, Parameter(alias="-R")] = False,
    at: At = None,
    deleted: bool = False,
    peers: bool = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the shares of a group, or the files in a share.

    At a terminal, a folder shows one level, with the total size of each subfolder. In a pipe and with `--json`, all its
    files are listed. A quoted pattern, as in a .gitignore, selects shares by name, or files at any depth.

    COPIES counts the machines that have all of the current version, including offline ones.
    While no tracker is reachable, the list comes from this device's cache.

    A deleted share can be restored for 30 days, if a device still has it. Members who are not admins see only the shares
    that were deleted after they joined.

    For example:

        trimaran ls crew
        trimaran ls crew/dataset/train
        trimaran ls 'crew/dataset/*.csv'
        trimaran ls crew/dataset --peers
        trimaran ls crew --deleted
        trimaran ls crew/dataset --deleted

    Args:
        path: GROUP, GROUP/NAME, or a folder within a share. Defaults to your only group.
        recursive: List the files in all subfolders.
        deleted: List a group's deleted shares, or a share's deleted files.
        peers: Show which peers have the share GROUP/NAME.
    """
    path = strip_scheme(path or "").rstrip("/")
    is_share = "/" in path
    if peers and not is_share:
        raise usage_error(
            "--peers needs a share.", f"For example: {command_line('ls', 'GROUP/NAME', peers=True)}"
        )
    if at and (peers or deleted or not is_share):
        raise usage_error(
            "--at is for the files of a share.", f"For example: {command_line('ls', 'GROUP/NAME', at=at)}"
        )
    out, client = common.output, common.client
    path = path or client.only_group()
    if peers:
        share = client.files.info(path)
        out.result(share, lambda: _print_peers(out, share))
        _note_if_cached(out, share.as_of)
    elif deleted and is_share:
        _list_deleted_files(client, out, path)
    elif deleted:
        _list_deleted(client, out, path)
    elif not is_share:
        _list_shares(client, out, path)
    else:
        _list_path(common, path, at, recursive=recursive)


def _list_path(common: CommonOptions, path: str, at: str | None, *, recursive: bool) -> None:
    """List GROUP/NAME/PATH. What does not exist under its literal name may be a pattern."""
    out, client = common.output, common.client
    parts = path.split("/")
    wild = next((index for index, part in enumerate(parts) if index and re.search(r"[*?\[]", part)), None)
    try:
        path = version_at(common, path, at)
        top, pattern = client.files.stat(path), ""
    except NotFoundError:
        if wild is None or (wild == 1 and (at or len(parts) > 2)):
            raise
        if wild == 1:
            _list_shares(client, out, parts[0], parts[1])
            return
        parts = path.split("/")  # It may have got a version.
        top, pattern = client.files.stat("/".join(parts[:wild])), "/".join(parts[wild:])
    if top.kind == "folder" and out.is_terminal and not (recursive or pattern):
        entries = list(client.files.entries(top))
    else:
        entries = client.files.walk(top.shared)
    prefix = f"{top.path}/" if top.path and top.kind == "folder" else ""
    if pattern:
        spec = GitIgnoreSpec.from_lines([pattern])
        entries = [entry for entry in entries if spec.match_file(entry.path.removeprefix(prefix))]
    _list_entries(out, top, entries, prefix, empty=f"{path} has no files.")


def _list_shares(client: Client, out: Output, group: str, pattern: str = "*") -> None:
    shares = [share for share in client.files.shares(group) if fnmatchcase(share.name, pattern)]
    hint = f" To share one: {command_line('share', 'PATH', group=group)}"
    with suppress(TrimaranError):
        if not shares and not out.json and client.members.list(group).role == "reader":
            hint = ""
    rows = [
        (
            share.name,
            share.kind,
            format_size(share.size_bytes),
            share.version,
            format_time(share.shared_at),
            format_copies(share.copies),
            format_user(share.shared_by),
        )
        for share in shares
    ]
    columns = ("NAME", "KIND", "SIZE", "VERSION", "MODIFIED", "COPIES", "SHARED BY")
    empty = (
        f"{group} has no files yet.{hint}" if pattern == "*" else f"No share of {group} matches {pattern}."
    )
    out.result_table(shares, columns, rows, empty=empty)
    _note_if_cached(out, shares[0].as_of if shares else None)


def _list_entries(out: Output, top: Entry, entries: list[Entry], prefix: str, *, empty: str) -> None:
    """Print the entries of a folder. Only at a terminal are their paths relative to it, and do they have dates."""
    if not out.is_terminal:
        files = [(entry.path or entry.name, entry.size_bytes) for entry in entries]
        out.result_table(
            [{"path": name, "size_bytes": size_bytes} for name, size_bytes in files],
            ("SIZE", "NAME"),
            ((format_size(size_bytes), name) for name, size_bytes in files),
            empty=empty,
        )
        return
    rows = [
        (
            format_size(entry.size_bytes),
            format_time(entry.modified_at),
            (entry.path.removeprefix(prefix) or entry.name)
            + {"file": "", "folder": "/", "link": f" -> {entry.target}"}[entry.kind],
        )
        for entry in entries
    ]
    out.table(("SIZE", "MODIFIED", "NAME"), rows, empty=empty)
    if entries:
        total = format_size(sum(entry.size_bytes for entry in entries))
        download = command_line("get", f"{top.group}/{top.name}@{top.version}/PATH")
        out.note(f"{total} in version {top.version}. To download some of it: {download}")


def _list_deleted(client: Client, out: Output, group: str) -> None:
    shares = client.files.deleted(group)
    rows = [
        (
            share.name,
            share.file_id,
            format_size(share.size_bytes),
            share.versions,
            format_user(share.removed_by),
            format_time(share.retained_until),
            ", ".join(map(format_device, share.replicas)) or "none",
        )
        for share in shares
    ]
    columns = ("NAME", "ID", "SIZE", "VERSIONS", "DELETED BY", "RETAINED UNTIL", "REPLICAS")
    out.result_table(shares, columns, rows, empty=f"{group} has no deleted shares that you can see.")
    if shares:
        out.text_note(f"An admin can restore one: {command_line('restore', f'{group}/NAME')}")
    out.text_note(f"For the files deleted from a folder: {command_line('ls', f'{group}/NAME', deleted=True)}")


def _list_deleted_files(client: Client, out: Output, shared: str) -> None:
    deleted = client.files.deleted_from(shared, on_note=progress_notes(out))
    rows = [
        (
            file.path,
            file.version,
            format_size(file.size_bytes),
            format_user(file.removed_by),
            format_time(file.removed_at),
        )
        for file in deleted.files
    ]
    columns = ("PATH", "VERSION", "SIZE", "DELETED BY", "WHEN")
    out.result_table(deleted.files, columns, rows, empty=f"{shared} has no deleted files.")
    out.note(*deleted.warnings)
    if rows:
        out.text_note(f"To restore one: {command_line('restore', f'{shared}@VERSION/PATH')}")


def _print_peers(out: Output, share: FileInfo) -> None:
    pieces = f"{format_count(share.pieces, 'piece')} of {format_size(share.piece_bytes)}"
    rows = [
        ("Share", f"{share.group}/{share.name} ({share.kind}, shared by {format_user(share.shared_by)})"),
        ("Size", f"{format_size(share.size_bytes)} in {pieces}"),
        ("Manifest", share.manifest_id),
        ("Swarm", f"{format_count(share.seeders, 'seeder')}, {format_count(share.leechers, 'leecher')}"),
    ]
    if share.copies is not None:
        rows.append(("Copies", format_copies(share.copies)))
        if share.copies.wanted:
            rows.append(("Replicas", f"{share.copies.replicas} of {share.copies.wanted}"))
    holders = sorted(share.holders, key=lambda holder: not holder.is_in_replica)
    devices = [format_device(holder) + (", replica" if holder.is_in_replica else "") for holder in holders]
    rows += [("Devices", line) for line in abridged(devices, HOLDERS_SHOWN_MAX, "--json lists all")]
    out.labelled(rows)
    out.lines("")
    out.table(
        ("PEER", "USER", "COMPLETE"),
        [(peer.peer_id[:12], peer_label(peer), "yes" if peer.complete else "no") for peer in share.peers],
        empty="No online peer has it.",
    )


def _note_if_cached(out: Output, as_of: str | None) -> None:
    if as_of is not None:
        out.note(
            f"The trackers are unreachable or have no quorum. This list was cached on {format_time(as_of)}."
        )


def format_copies(copies: CopyCount | None) -> str:
    """Return a table cell such as "3 (2 online)"."""
    if copies is None:
        return "-"
    if copies.is_copying:
        return "copying"
    total = copies.all + copies.uncounted
    if not total:
        return "no full copy"  # Its files may well be on several disks, as with selective sync.
    notes = []
    if copies.online != copies.all:
        notes.append(f"{copies.online + copies.uncounted} online")
    if copies.uncounted:
        notes.append(f"{copies.uncounted} on readers or keys")
    if copies.colocated:
        notes.append(f"{copies.colocated} more on the same machine")
    return f"{total} ({', '.join(notes)})" if notes else str(total)


def format_device(device: Device) -> str:
    """Return USER/DEVICE, and since when the device has been offline, if it is."""
    offline = f" (offline since {format_time(device.offline_since)})" if device.offline_since else ""
    return f"{format_user(device.user)}/{device.device}{offline}"
