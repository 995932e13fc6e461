"""RPC handlers for `trimaran mount`. It names a version by an entry, so that neither a rename nor an outage affects it.

Unlike other listings, these include blocked files. Reading one fails, whereas a program would take a missing file for
an empty chunk or part.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from cluster.api import types as t
from peer.download.errors import bad_manifest, version_gone
from peer.download.readings import is_unlisted
from peer.home.records import GroupKey
from peer.manifest import ManifestError
from peer.rpc.host import Count, Host, handles
from peer.rpc.shares.browse import Version, top_entry
from peer.session.engine import Engine
from peer.tracker.group_view import GroupView
from trimaran import reports as r
from trimaran.errors import TrimaranError, UnfinishedError, usage_error
from trimaran.rpc.files import ENTRIES_MAX, Files
from trimaran.system.mounts import own_mount_point

POLL_SECONDS: Final = 0.5
LISTING_POLL_SECONDS: Final = 0.02


@handles(Files._watch)
async def watch(
    host: Host,
    group: str,
    top: r.Entry | None,
    is_pinned: bool,
    accepts_saved: bool,
    on_shares: Callable[[list[r.Entry]], None],
) -> None:
    engine = await host.engine()
    await engine.readings.ensure_token(group)
    key = engine.agent.credentials.require_group(group)
    shown: dict[int, t.FileView] = {}
    is_first, has_caught_up = True, False
    while True:
        engine = await host.engine()  # A change of the settings restarts it.
        engine.readings.check_access(key)
        engine.agent.join_group(group)
        view = engine.agent.views.get(key)
        is_known = view.is_loaded
        if top is not None and is_known:
            engine.agent.views.track(key, top.file_id)
            head = view.shares.get(top.file_id)
            has_caught_up |= (
                head is not None and head.version >= top.version
            )  # The view may lag behind `stat`.
            is_known = has_caught_up and head is not None
            if (head is None or (is_pinned and is_known)) and is_unlisted(view, top.file_id, top.manifest_id):
                raise version_gone(group, top.name)
        if not is_pinned and (is_known or (accepts_saved and is_first and engine.agent.is_outage_confirmed)):
            heads = dict(view.shares) if top is None else {top.file_id: view.shares[top.file_id]}
            changed = [number for number, head in heads.items() if shown.get(number, head) is not head]
            chosen = await asyncio.gather(
                *(_version_to_show(engine, view, shown[number], heads[number]) for number in changed)
            )
            heads.update(zip(changed, chosen, strict=True))
            if is_first or heads != shown:
                on_shares([top_entry(version, key.id) for version in heads.values()])
            shown, is_first = heads, False
        await asyncio.sleep(LISTING_POLL_SECONDS if accepts_saved and is_first else POLL_SECONDS)


async def _version_to_show(
    engine: Engine, view: GroupView, shown: t.FileView, head: t.FileView
) -> t.FileView:
    """Return the head, unless that would replace a listed version that can be browsed with one that cannot."""
    history = view.history(head.share_id) or [shown]
    is_listed = any(version.version_id == shown.version_id for version in history)
    if is_listed and shown.name == head.name and await engine.downloads.saved_manifest(shown):
        try:
            await engine.manifest_fetches.manifest(head, POLL_SECONDS)
        except (TrimaranError, OSError) as error:
            return shown if isinstance(error, UnfinishedError | OSError) else head
    return head


@handles(Files._look_up)
async def look_up(host: Host, entry: r.Entry, path: str) -> r.Entry:
    async with _version_of(host, entry, path) as version:
        return await version.stat()


@handles(Files._children)
async def children(host: Host, entry: r.Entry, path: str, offset: Count) -> r.Listing:
    async with _version_of(host, entry, path) as version:
        return await version.browse(False, "", "name", False, offset, ENTRIES_MAX)


@asynccontextmanager
async def _version_of(host: Host, top: r.Entry, path: str) -> AsyncIterator[Version]:
    engine = await host.engine()
    answered = engine.downloads.responders((GroupKey(top.group, top.group_id), top.manifest_id))
    async with engine.readings.opened(top, answered) as reading:
        if reading.manifest.kind != top.kind:
            raise bad_manifest(top, ManifestError("its kind differs from the group's listing"))
        yield Version(top, reading.manifest, top.shared, path)


async def reject_paths_in_mounts(paths: Sequence[Path]) -> None:
    """Raise `UsageError` for a path in a mount, before a handler touches it.

    Its files would count as this device's copies. And a mount calls the daemon, so any access from the event loop would
    be a deadlock.
    """
    for path in paths:
        if point := await asyncio.to_thread(own_mount_point, path):
            raise usage_error(
                f"{path} is in the mount {point}, which is read-only and stores no files. Nothing was changed.",
                "Use a directory on a disk. To share files from the mount, first copy them there.",
                code="in-mount",
            )
