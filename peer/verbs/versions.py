"""The verbs for the history of a file, and for the trash."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec.structs import replace

from cluster.api import types as t
from peer.download.manager import Wish
from peer.home.records import Copy, Mode, Selection
from peer.manifest import Manifest
from peer.paths import PathError, check_share_name
from peer.session.engine import Engine
from peer.sharing.publisher import other_version
from peer.storage.index import TrashRow, is_file
from peer.storage.plan import Selector, Wanted, wanted_of
from peer.storage.trash import ID_CHARS, Trash, location, may_hold_links
from peer.verbs import copies
from peer.verbs.files import announce_all_versions, check_message
from peer.verbs.host import Host, performs
from state_machine import commands as c
from state_machine.timestamps import rfc3339
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import ConflictError, NotFoundError, TrimaranError, UsageError, usage_error
from trimaran.hints import command_line
from trimaran.values import parse_shared_name, split_version
from trimaran.verbs import files as declared


@performs(Client.restore)
async def restore_share(
    host: Host, shared: str, message: str, file_id: Annotated[int, msgspec.Meta(ge=0)] | None, orphaned: bool
) -> t.FileView | r.RestoredFile:
    group, typed = parse_shared_name(shared)
    name, version = split_version(typed)
    if version is None and not message:
        return await copies.restore_deleted(host, group, name, file_id, orphaned)
    if version is None or file_id is not None or orphaned:
        raise usage_error(
            "--message is for an earlier version (NAME@N). --file-id and --orphaned are for a deleted share (NAME).",
            f"To list the versions: {command_line('log', f'{group}/{name}')}",
        )
    check_message(message)
    await announce_all_versions(host, group, name)
    answer = await host.write(c.RevertFile(group, name, version, message=message))
    warnings = await _take_watched_back(host, answer.file)
    return replace(msgspec.convert(answer.file, r.RestoredFile, from_attributes=True), warnings=warnings)


async def _take_watched_back(host: Host, file: t.FileView) -> list[str]:
    """Bring the watched copies of a file to its new version, or their watch would wait. Return what the user must know."""
    if not (engine := host.open_session and host.open_session.engine):
        return []
    tasks = {
        engine.run_in_background(_take_back(engine, copy, file)): copy
        for copy in engine.catalog.find(file.group, file.name)
        if copy.is_watched
        and not (copy.is_removed or engine.agent.credentials.is_earlier_group(*copy.group))
        and not (copy.is_whole and copy.version and copy.version.manifest_id == file.manifest_id)
    }
    if tasks:
        await asyncio.wait(tasks, timeout=engine.timings.revert_wait_seconds)
    warnings = (
        task.result()
        if task.done() and not task.cancelled()
        else f"{copy.path} is still going back. Edit it when that has ended; see: {command_line('transfer list')}"
        for task, copy in tasks.items()
    )
    return list(filter(None, warnings))


async def _take_back(engine: Engine, copy: Copy, file: t.FileView) -> str:
    """Return why the watch has stopped, if it has. This replaces no unpublished edit, and brings no obeyed name."""
    wish = Wish(version=file.version, mode=Mode.REPLACE, consent="", gives_up=False)
    why = "Files of it are gone or have moved, or its disk is not connected."

    def is_in_place() -> bool:
        paths = (Path(copy.path), *(copy.folder / path for path in engine.store.index.rows(copy)))
        return os.path.realpath(copy.path) == copy.path and all(map(os.path.lexists, paths))

    try:
        if await asyncio.to_thread(is_in_place):
            await engine.downloads.get(file.group, file.name, copy.output, wish, lambda _: None)
            copy.is_pinned = False  # the number only kept a later version of another member out
            await engine.catalog.save_if_possible(copy)
            return ""
    except TrimaranError as error:
        why = " ".join((error.message, *(f"{each}." for each in error.details)))
    except OSError as error:
        why = f"The disk reports: {error.strerror}."
    return f"The watch of {copy.path} has stopped, because that cannot go back. {why} {other_version(copy, file).hint}"


@performs(Client.mv)
async def rename(host: Host, shared: str, new_name: str) -> r.RenamedFile:
    group, name = parse_shared_name(shared)
    new_name = new_name.removeprefix(f"{group}/")
    try:
        check_share_name(new_name)
    except PathError as error:
        raise usage_error(
            f"{new_name[:300]!r} cannot be the name of a share: {error.reason}.",
            "Choose another.",
            code="bad-name",
        ) from error
    before: list[t.FileView] = []
    with suppress(NotFoundError):  # the rename says so itself, unless it repeats one that has taken effect
        before = await _history(host, group, name)
    answer = await host.write(c.RenameFile(group, name, new_name))
    try:
        after = await _history(host, group, new_name)
    except TrimaranError:  # the rename has taken effect, and must not look as if it had failed
        before, after = before[-1:], [answer.file]
    renumbered = [
        (old.version, new.version)
        for old, new in zip(before, after, strict=False)
        if old.manifest_id == new.manifest_id and old.version != new.version
    ]
    return replace(msgspec.convert(answer.file, r.RenamedFile, from_attributes=True), renumbered=renumbered)


async def _history(host: Host, group: str, name: str) -> list[t.FileView]:
    answer = await host.read(t.ListVersions(group, name))
    return sorted(answer.versions, key=lambda each: each.version)


@performs(Client.diff)
async def diff(host: Host, shared: str, other: str | None) -> list[r.Difference]:
    return await compare(host, shared, other)


async def compare(
    host: Host, shared: str, other: str | None, seconds_max: float | None = None
) -> list[r.Difference]:
    """With `seconds_max`, it raises `still-fetching` if a manifest takes longer."""
    engine = await host.engine()
    downloads = engine.downloads

    async def manifest_of(text: str, *, is_current: bool = False) -> Manifest:
        group, typed = parse_shared_name(text)
        name, version = split_version(typed)
        file = await downloads.find_file(group, name, None if is_current else version)
        assert file is not None
        if seconds_max is not None:
            return await engine.glances.manifest(file, seconds_max)
        return await downloads.fetch_manifest(file, engine.timings.give_up_seconds / 6)

    name, version = split_version(parse_shared_name(shared)[1])
    if other is None and version is None:
        raise usage_error(
            f"Name the earlier version, as in {shared}@3.",
            f"To list them: {command_line('log', shared)}",
        )
    old, new = await manifest_of(shared), await manifest_of(other or shared, is_current=other is None)
    return await asyncio.to_thread(differences, old, new, name)


def differences(old: Manifest, new: Manifest, name: str) -> list[r.Difference]:
    """Compare files and links. Times do not count. `name` is the path of a single file."""

    def leaves(manifest: Manifest) -> dict[str, Wanted]:
        wanted = wanted_of(manifest, name, Selector(Selection()))
        paths = {f"{name}/{path}".rstrip("/") for path in manifest.paths()}
        return {path.partition("/")[2] or name: wanted[path] for path in paths}

    def size(wanted: Wanted | None) -> int | None:
        return wanted.size_bytes if wanted is not None and is_file(wanted.content) else None

    before, after = leaves(old), leaves(new)
    removed = before.keys() - after.keys()
    moved = {before[path].content: path for path in sorted(removed, reverse=True) if before[path].size_bytes}
    found = []
    for path, now in sorted(after.items()):
        was, old_path = before.get(path), None
        if was is None and (old_path := moved.pop(now.content, None)) is not None:
            removed.remove(old_path)
            found.append(
                r.Difference(
                    path=path, change="renamed", old_bytes=size(now), new_bytes=size(now), old_path=old_path
                )
            )
        elif was is None or (was.content, was.executable) != (now.content, now.executable):
            found.append(
                r.Difference(
                    path=path, change="changed" if was else "added", old_bytes=size(was), new_bytes=size(now)
                )
            )
    found += [r.Difference(path=path, change="removed", old_bytes=size(before[path])) for path in removed]
    return sorted(found, key=lambda each: each.path)


# --- the trash ----------------------------------------------------------------------------------


async def _trash(host: Host, paths: tuple[Path, ...]) -> tuple[Trash, list[TrashRow]]:
    """Return the trash, and its rows that were at or below these paths; without paths, all."""
    trash = (await host.engine()).trash

    def find() -> list[TrashRow]:
        real = [*paths, *(Path(os.path.realpath(path.parent), path.name) for path in paths)]
        real += [Path(os.path.realpath(path)) for path in paths if path.is_dir()]
        rows = [row for row in trash.rows() if not row.reason.is_history]
        return [row for row in rows if not paths or any(map(Path(row.folder, row.path).is_relative_to, real))]

    return trash, await asyncio.to_thread(find)


def _report(row: TrashRow, stored_at: Path | None = None) -> r.Trashed:
    return r.Trashed(
        id=row.stored[:ID_CHARS],
        group=row.group_key.rpartition("/")[0],
        name=row.name,
        version=row.version,
        path=str(Path(row.folder, row.path)),
        stored_at=str(stored_at or location(row)),
        reason=row.reason.value,  # type: ignore[arg-type]  # never that of a keeper's history
        size_bytes=row.size_bytes,
        trashed_at=rfc3339(int(row.trashed_at * 1000)),
    )


@performs(declared.Trash.list)
async def list_trash(host: Host, below: Path | None) -> list[r.Trashed]:
    return [_report(row) for row in (await _trash(host, (below,) if below else ()))[1]]


@performs(declared.Trash.restore)
async def restore(host: Host, what: Path, to: Path | None) -> list[r.Trashed]:
    trash, rows = await _trash(host, ())
    rows = [row for row in rows if row.stored[:ID_CHARS] == what.name] or (await _trash(host, (what,)))[1]
    if not rows:
        raise NotFoundError(
            f"The trash has nothing of {what}.",
            code="not-in-trash",
            hint=f"See what it has: {command_line('trash list')}",
        )
    newest = {Path(row.folder, row.path): row for row in rows}
    # A link must stay as deep in its share as it was, or it could lead out.
    parents = (
        Path(row.folder) if may_hold_links(location(row)) else path.parent for path, row in newest.items()
    )
    above = Path(os.path.commonpath(list(parents)))
    restored, taken = [], []
    for path, row in reversed(newest.items()):  # where two cannot both exist, the newer one wins
        folder, inner = (Path(row.folder), row.path) if to is None else (to, str(path.relative_to(above)))
        try:
            await asyncio.to_thread(trash.restore, row, folder, inner)
            restored.append(_report(row, folder / inner))
        except FileExistsError:
            taken.append(replace(_report(row), path=str(folder / inner), stays=True))
        except OSError as error:
            raise UsageError(
                f"{folder / inner} cannot be written: {error.strerror}. It stays in the trash; {len(restored)} others were restored.",
                code="not-all-written",
                hint="Restore it into another folder, with --output.",
            ) from error
    if not restored:
        raise ConflictError(
            f"{taken[0].path} exists, or something else is in the place of its folder. Nothing was restored.",
            code="target-exists",
            hint=f"Restore it into another folder: {command_line('trash restore', what.name if len(rows) == 1 else what, output='restored')}",
        )
    return sorted(restored + taken, key=lambda each: each.path)


@performs(declared.Trash.empty)
async def empty(host: Host, below: Path | None) -> list[r.Trashed]:
    trash, rows = await _trash(host, (below,) if below else ())
    await asyncio.to_thread(trash.delete, rows)
    return [_report(row) for row in rows]
