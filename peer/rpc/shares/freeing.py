"""Frees space in a synced folder: deselects paths, and deletes their files on this device only.

See docs/design/sync.md.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from msgspec.structs import replace

from peer.home.ballast import drop_ballast_if_full, keep_ballast
from peer.home.records import FolderConfig, Selection
from peer.manifest import Manifest
from peer.paths import base_name, path_in_share
from peer.session.engine import Engine
from peer.sharing.copy_check import Content, DiscardedContent
from peer.storage.plan import Selector
from peer.storage.rows import ContentScope, is_file
from peer.sync.planning.situation import Update
from peer.sync.planning.versions import is_current
from peer.sync.state import transitions
from peer.sync.state.live_copy import LiveCopy
from peer.sync.status.space_question import WaitingPaths
from trimaran.errors import ConflictError, TrimaranError, usage_error
from trimaran.reports import Answer, OnProgress
from trimaran.values import exact_pattern


def require_selectable(folder: FolderConfig) -> None:
    if not folder.receives or folder.check:
        raise usage_error(
            "A folder that is send-only or has a check needs all of its files. Nothing was changed."
        )


@asynccontextmanager
async def changing_selection(
    engine: Engine, folder: FolderConfig, add: Sequence[str], remove: Sequence[str], on_progress: OnProgress
) -> AsyncIterator[FolderConfig]:
    """Select and deselect paths, which are relative to the folder, and yield its new settings.

    The block runs when other devices have confirmed the files in `remove`, and before anything is changed. The working
    copies that have such files are suspended meanwhile. Raises `TrimaranError` and `OSError`.
    """
    require_selectable(folder)
    await asyncio.to_thread(drop_ballast_if_full, engine.home.folder)
    deselected, superseded = tuple(map(exact_pattern, remove)), set(map(exact_pattern, (*add, *remove)))
    others = tuple(pattern for pattern in folder.exclude if pattern not in superseded)
    changed = replace(folder, exclude=others + deselected)
    await engine.sync.folders.check(changed)
    selector = Selector(Selection(deselected, has_name=folder.is_group_folder))
    tops = _by_top(folder, remove)
    confirmed: dict[LiveCopy, set[bytes]] = {
        live: set() for live in engine.sync.copies.in_folder(folder) if live.copy.top in tops
    }

    async with AsyncExitStack() as stack:

        async def confirm_files() -> None:
            for live, file_hashes in confirmed.items():
                discard = await _files_to_confirm(engine, live, selector, file_hashes)
                await stack.enter_async_context(engine.copy_check.discarding(discard, on_progress))
                file_hashes.update(discard.files)

        # The check can take long, so sync continues. A second one covers what was published or received meanwhile.
        await confirm_files()
        for live in confirmed:
            await stack.enter_async_context(engine.sync.copies.suspended(live))
        await confirm_files()
        yield changed
        await engine.sync.folders.change(folder, changed)
        for live, file_hashes in confirmed.items():
            if await asyncio.to_thread(any, engine.store.index.rows_at(live.copy, tops[live.copy.top])):
                await _delete_files(engine, live, changed, selector, file_hashes)
    await asyncio.to_thread(engine.history.collect)
    await asyncio.to_thread(keep_ballast, engine.home.folder)


async def download_anyway(engine: Engine, folder: FolderConfig, paths: Sequence[str]) -> None:
    """Let the next update take these paths of a folder, even if that leaves little free space. "" is the whole folder."""
    by_top = _by_top(folder, paths)
    for live in engine.sync.copies.in_folder(folder):
        kept = [live.copy.top] if "" in paths else by_top.get(live.copy.top)
        # Only an update ends the consent, so one that needs none would apply to a later version.
        if kept and not (live.head and is_current(live.copy, folder, live.head)):
            async with engine.sync.copies.suspended(live):
                live.apply(transitions.keep_paths, kept)
                live.failures.pop(Update, None)
                if live.is_saved:
                    await engine.sync.copies.save(live)


async def answer_about_space(
    engine: Engine, folder: FolderConfig, waiting: WaitingPaths, answer: Answer, on_progress: OnProgress
) -> FolderConfig:
    """Deselect the paths that wait for space, or download them. Return the folder's new settings."""
    paths = [
        path if folder.is_group_folder else path_in_share(path)
        for sizes in waiting.values()
        for path in sizes
    ]
    if answer == "keep":
        await download_anyway(engine, folder, paths)
        return folder
    async with changing_selection(engine, folder, (), paths, on_progress) as changed:
        return changed


def _by_top(folder: FolderConfig, paths: Sequence[str]) -> dict[str, list[str]]:
    """Convert paths that are relative to a folder into those of its working copies, by each one's `top`."""
    tops: defaultdict[str, list[str]] = defaultdict(list)
    for path in (f"{base_name(folder.path)}/{path}" for path in paths) if folder.is_single_share else paths:
        tops[path.partition("/")[0]].append(path)
    return dict(tops)


async def _files_to_confirm(
    engine: Engine, live: LiveCopy, selector: Selector, confirmed: Collection[bytes]
) -> DiscardedContent:
    """Return the selected files of a working copy that are not `confirmed`, and that the group has not replaced.

    The rows decide, because a file that the user has already deleted still has a snapshot.
    """
    copy, head = live.copy, live.head
    current: Manifest | None = None
    if head and copy.base and head.includes(copy.base):
        with suppress(TrimaranError):
            current = await engine.downloads.manifest_of(head)

    def is_replaced(path: str, content: bytes) -> bool:
        if current is None:
            return False
        entry = current.files[0] if current.kind == "file" else current.find(path_in_share(path))
        return entry is None or entry.file_hash != content

    def find() -> dict[bytes, Content]:
        files = {}
        for path, row in engine.store.index.iter_rows(copy):
            is_new = row.is_file and row.content not in confirmed and selector.selects(path)
            if not is_new or is_replaced(path, row.content):
                continue
            if row.scope is not ContentScope.GROUP:  # No other device may learn its hash.
                raise ConflictError(
                    f"This device may have the last copy of {path}, which it does not share. Nothing was changed.",
                    code="last-copy",
                    hint="Try again when the folder is up to date.",
                )
            signature = row.signature
            files[row.content] = Content(path, signature.size_bytes, (signature.inode, signature.mtime_ns))
        return files

    version = copy.base.version if copy.base else None
    return DiscardedContent(copy.group, live.name, await asyncio.to_thread(find), version)


async def _delete_files(
    engine: Engine, live: LiveCopy, folder: FolderConfig, selector: Selector, confirmed: Collection[bytes]
) -> None:
    """Move the selected files that have no local changes to the trash, and delete those that are `confirmed`.

    The others were replaced in the group. They stay in the trash, where an update would have put them.
    """
    copy = live.copy
    trashed = await engine.sync.deselection.trash_unchanged(live, folder, selector, "deselected them")
    if not await asyncio.to_thread(copy.exists):
        await engine.sync.copies.discard_download(live)
        await engine.sync.copies.forget(live, keeps_offers=True)
    # A program that has a file open can still write to it in the trash, so `evict` verifies each file first.
    deleted = [
        row for row in trashed if row.content in confirmed or (row.content and not is_file(row.content))
    ]
    await asyncio.to_thread(engine.trash.evict, deleted)
    # With snapshots of these files, the device would still count as a copy, although it may evict them at any time.
    # They are looked up last, because one can still be taken while the file is in the trash.
    snapshots = await asyncio.to_thread(engine.store.index.trash_with_content, copy.group, confirmed)
    await asyncio.to_thread(engine.trash.evict, snapshots)
    await engine.offers.refresh(copy.group, copy.share_id)
    await engine.offers.flush()
