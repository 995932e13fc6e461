from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster.api import types as t
from peer.errors import require_valid_name
from peer.manifest import Entry, FileEntry, FolderEntry, Manifest
from peer.rpc.host import Host, handles
from peer.rpc.last_copies import in_trash
from peer.rpc.shares.conflicts import change_files
from peer.rpc.shares.files import show_file
from peer.rpc.shares.new_paths import check_neighbours
from peer.rpc.shares.references import resolve_reference
from peer.storage.ignores import is_rule_file
from peer.storage.rows import TrashRow
from peer.storage.trash import ID_CHARS, Trash, location, may_hold_links
from peer.storage.unsafe_paths import first_unsafe_new_path, has_unsafe_name
from peer.sync.change_log import log_paths
from peer.sync.planning.deletions import Fingerprint, pair_moved
from peer.sync.privacy.scan_options import remember_rules
from state_machine import commands as c
from state_machine.schema.timestamps import rfc3339
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import ConflictError, DeniedError, NotFoundError, TrimaranError, UsageError, usage_error
from trimaran.hints import command_line
from trimaran.rpc import files as declared
from trimaran.rpc.sync import Sync
from trimaran.structs import convert_struct
from trimaran.system.paths import real_path
from trimaran.values import parse_path_in_group, parse_shared_name


@handles(Client.mv)
async def rename(host: Host, shared: str, new_name: str) -> r.RenamedFile:
    group, name = parse_shared_name(shared)
    new_name = new_name.removeprefix(f"{group}/")
    require_valid_name(new_name)
    before: list[t.FileView] = []
    # The rename reports a missing share itself, unless it is a retry of a rename that succeeded.
    with suppress(NotFoundError):
        before = await read_history(host, group, name)
    answer = await host.write(c.RenameFile(group, name, new_name))
    if (engine := host.running_engine) is not None and (
        view := engine.agent.views.by_name(group)
    ) is not None:
        engine.agent.views.apply(view.key, answer.file)  # The user's next command may use the new name.
    try:
        after = await read_history(host, group, new_name)
    except TrimaranError:  # The rename took effect, so this call must not fail.
        before, after = before[-1:], [answer.file]
    renumbered = [
        (old.version, new.version)
        for old, new in zip(before, after, strict=False)
        if old.manifest_id == new.manifest_id and old.version != new.version
    ]
    return convert_struct(answer.file, r.RenamedFile, renumbered=renumbered)


@handles(Sync.editors)
async def set_editors(host: Host, shared: str, editors: r.FileEditors | None) -> t.FileView:
    group, name = parse_shared_name(shared)
    if editors is None:
        return await show_file(host, shared)
    return (await host.write(c.SetFileEditors(group, name, editors))).file


async def read_history(host: Host, group: str, name: str) -> list[t.FileView]:
    """Read the versions of a share from the trackers, oldest first. Raises `TrimaranError`."""
    return (await host.read(t.ListVersions(group, name))).versions


@handles(Client.diff)
async def diff(host: Host, shared: str, other: str | None) -> list[r.Difference]:
    return await compare(host, shared, other)


async def compare(
    host: Host, shared: str, other: str | None, seconds_max: float | None = None
) -> list[r.Difference]:
    """Compare `shared` with `other`, or with its current version.

    With `seconds_max`, raises `still-fetching` if a manifest takes longer to fetch.
    """
    engine = await host.engine()
    downloads = engine.downloads

    async def manifest_of(group: str, name: str, number: int | None) -> Manifest:
        file = await downloads.find_version(group, name, number)
        if seconds_max is not None:
            manifest = await engine.manifest_fetches.manifest(file, seconds_max)
        else:
            manifest = await downloads.fetch_manifest(file, engine.timings.give_up_seconds / 6)
        withdrawn = engine.store.withdrawn_from(engine.agent.credentials.require_group(group), file.share_id)
        return await asyncio.to_thread(withdrawn.without_blocked, manifest)

    group, typed, path = parse_path_in_group(shared)
    name, number = await resolve_reference(host, group, typed)
    if other is None and number is None:
        raise usage_error(
            f"Specify the earlier version, as in {group}/{name}@3.",
            f"To list them: {command_line('log', shared)}",
        )
    other_group, other_typed, other_path = parse_path_in_group(other) if other else (group, name, path)
    if path and other_path and path != other_path:
        raise usage_error("The two paths differ.", "Name the same path in both versions.")
    other_name, other_number = await resolve_reference(host, other_group, other_typed)
    old, new = (
        await manifest_of(group, name, number),
        await manifest_of(other_group, other_name, other_number),
    )
    path = path or other_path
    if path and not await asyncio.to_thread(lambda: old.has_path(path) or new.has_path(path)):
        raise NotFoundError(
            f"Neither version has {path[:300]!r}.",
            code="no-such-path",
            hint=f"To list the contents: {command_line('ls', f'{group}/{typed}')}",
        )
    return await asyncio.to_thread(differences, old, new, name, path)


def differences(old: Manifest, new: Manifest, name: str, within: str = "") -> list[r.Difference]:
    """List the files and links that differ, ignoring timestamps and detecting renames by content.

    `name` is the path to report if the share is a single file. `within` limits the result to one file or directory.
    """

    def leaves(manifest: Manifest, other: Manifest) -> dict[str, Entry]:
        return {
            path or name: entry
            for path, entry in manifest.entries_not_in(other, within).items()
            # A directory that was only emptied or filled is in both versions.
            if not (isinstance(entry, FolderEntry) and any(other.entries_below(path)))
        }

    def size(entry: Entry | None) -> int | None:
        return entry.size_bytes if isinstance(entry, FileEntry) else None

    before, after = leaves(old, new), leaves(new, old)
    removed = before.keys() - after.keys()
    moves = pair_moved(
        {path: Fingerprint.of_entry(before[path]) for path in removed if size(before[path])},
        {path: Fingerprint.of_entry(after[path]) for path in after.keys() - before.keys()},
    )
    renames = {path: old_path for old_path, path in moves.items()}
    removed.difference_update(moves)
    found = []
    for path, now in sorted(after.items()):
        was, old_path = before.get(path), renames.get(path)
        found.append(
            r.Difference(
                path=path,
                change="renamed" if old_path else "changed" if was else "added",
                old_bytes=size(before.get(old_path or path)),
                new_bytes=size(now),
                old_path=old_path,
            )
        )
    found += [r.Difference(path=path, change="removed", old_bytes=size(before[path])) for path in removed]
    return sorted(found, key=lambda difference: difference.path)


async def find_trash(host: Host, below: Path | None) -> tuple[Trash, list[TrashRow]]:
    """Return the trash and its rows, or only those whose original path is at or below `below`."""
    trash = (await host.engine()).trash

    def find() -> list[TrashRow]:
        rows = [row for row in trash.rows() if not row.is_snapshot]
        if below is None:
            return rows
        real = [below, Path(real_path(below.parent), below.name)]
        if below.is_dir():
            real.append(Path(real_path(below)))
        return [row for row in rows if any(map(Path(row.folder, row.path).is_relative_to, real))]

    return trash, await asyncio.to_thread(find)


def trash_entry(row: TrashRow, stored_at: Path | None = None) -> r.TrashEntry:
    return r.TrashEntry(
        id=row.stored[:ID_CHARS],
        group=row.group.name,
        name=row.name,
        version=row.version,
        path=Path(row.folder, row.path).as_posix(),
        stored_at=(stored_at or location(row)).as_posix(),
        reason=row.reason.value,  # type: ignore[arg-type]  # `find_trash` omits snapshots.
        size_bytes=row.size_bytes,
        trashed_at=rfc3339(int(row.trashed_at * 1000)),
        is_in_history=row.is_chunked and not stored_at,
    )


@handles(declared.Trash.list)
async def list_trash(host: Host, below: Path | None) -> list[r.TrashEntry]:
    return [trash_entry(row) for row in (await find_trash(host, below))[1]]


@handles(declared.Trash.restore)
async def restore(host: Host, what: Path, to: Path | None) -> list[r.TrashEntry]:
    """Restore the trash entry whose id is `what`, or else the newest entry of each path at or below `what`."""
    _, rows = await find_trash(host, None)
    rows = [row for row in rows if row.stored[:ID_CHARS] == what.name] or (await find_trash(host, what))[1]
    if not rows:
        raise NotFoundError(
            f"{what} is not in the trash.",
            code="not-in-trash",
            hint=f"`{command_line('trash list')}` lists the files that updates have replaced or removed. "
            f"For a file that you deleted yourself, use the history: {command_line('restore', 'GROUP/NAME@N/PATH')}",
        )
    newest = {Path(row.folder, row.path): row for row in rows}
    # A symbolic link must keep its depth in the share, or its target could end up outside.
    parents = (
        Path(row.folder) if may_hold_links(location(row)) else path.parent for path, row in newest.items()
    )
    above = Path(os.path.commonpath(list(parents)))
    restored, taken = [], []
    for path, row in reversed(newest.items()):  # If two entries conflict, the newer one wins.
        folder, inner = (
            (Path(row.folder), row.path) if to is None else (to, path.relative_to(above).as_posix())
        )
        try:
            await _restore_entry(host, row, folder, inner)
            restored.append(trash_entry(row, folder / inner))
        except FileExistsError:
            taken.append(replace(trash_entry(row), path=(folder / inner).as_posix(), stays=True))
        except DeniedError as error:
            error.message += f" It stays in the trash; {len(restored)} others were restored."
            raise
        except OSError as error:
            raise UsageError(
                f"{folder / inner} cannot be written: {error.strerror}. It stays in the trash; {len(restored)} others were restored.",
                code="not-all-written",
                hint="Restore it into another folder, with --output.",
            ) from error
    if not restored:
        raise ConflictError(
            f"{taken[0].path} exists, or a file is in the place of its folder. Nothing was restored.",
            code="target-exists",
            hint=f"Restore it into another folder: {command_line('trash restore', what.name if len(rows) == 1 else what, output='restored')}",
        )
    await asyncio.to_thread(
        log_paths, "the trash", "the user has restored {}", [entry.path for entry in restored]
    )
    return sorted(restored + taken, key=lambda entry: entry.path)


async def _restore_entry(host: Host, row: TrashRow, folder: Path, path: str) -> None:
    """Restore a trash entry to `path` below `folder`. It may be an ignore file that another member has written."""
    engine = await host.engine()
    copies = engine.sync.copies.at((folder / path.partition("/")[0]).as_posix())
    live = next((live for live in copies if live.synced_folder is not None), None)

    def restore_entry(trash: Trash) -> None:
        # The entry's own names were accepted when it arrived, but the entries beside it may have come later.
        if unsafe := first_unsafe_new_path(folder, [path], has_unsafe_name):
            raise DeniedError(
                f"{folder / path} would be in a Git repository ({unsafe}), which can make Git run code.",
                code="unsafe-path",
                hint="Restore it alone into an empty folder, with --output.",
            )
        if live and live.synced_folder:
            allowed = live.synced_folder.allow_unsafe
            check_neighbours(engine.store, live, path, location(row), allowed=allowed)
        if live:
            remember_rules(engine.store, live, [path])
        trash.restore(row, folder, path)

    if live is None:
        await asyncio.to_thread(restore_entry, engine.trash)
    elif is_rule_file(path):
        await change_files(host, live, restore_entry, f"restored the ignore file {path!r}")
    else:
        await live.in_thread(restore_entry, engine.trash)


@handles(declared.Trash.last_copies)
async def last_copies(host: Host, below: Path | None, on_progress: r.OnProgress) -> list[r.TrashEntry]:
    _, rows = await find_trash(host, below)
    return [trash_entry(row) for row in await in_trash(await host.engine(), rows, on_progress)]


@handles(declared.Trash.empty)
async def empty(host: Host, below: Path | None) -> list[r.TrashEntry]:
    trash, rows = await find_trash(host, below)
    deleted = await asyncio.to_thread(trash.delete, rows)
    await asyncio.to_thread((await host.engine()).history.collect)
    return [trash_entry(row) for row in deleted]
