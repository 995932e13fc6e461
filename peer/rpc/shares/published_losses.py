"""Undoes the part of an accident that a device had published before its guard asked."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from cluster.api import types as t
from peer.home.records import PublishedLoss
from peer.manifest import Entry, FolderEntry, Manifest
from peer.paths import parent_of, path_in_share, with_ancestors
from peer.rpc.host import Host
from peer.rpc.shares.collection import collect_available
from peer.rpc.shares.edits import publish_restore, with_entries
from peer.rpc.shares.files import announce_all_versions
from peer.rpc.shares.history import fitting_entries
from peer.rpc.shares.versions import read_history
from peer.storage.store import Store
from peer.sync.planning.published_losses import state_of, unchanged_in
from peer.sync.state import transitions
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import TrimaranError

ATTEMPTS_MAX: Final = 5  # An attempt fails if any device publishes meanwhile.


async def undo_published_losses(host: Host, live: LiveCopy, paths: Collection[str], outcome: str) -> None:
    """Publish a version with the earlier state of the losses at these paths, unless they have changed since.

    Raises `TrimaranError` if some are not restored. They stay in the record, so the question can be answered again.
    The error's message starts with the sentence `outcome`.
    """
    for attempt in range(1, ATTEMPTS_MAX + 1):
        try:
            if paths:
                await _restore(host, live, paths)
            return
        except TrimaranError as error:
            if error.code != "conflict" or attempt == ATTEMPTS_MAX:
                error.message = f"{outcome} {error.message}"
                error.hint = "Answer again when the trackers and a device that has those files are online."
                raise


async def _restore(host: Host, live: LiveCopy, paths: Collection[str]) -> None:
    engine, group, name = await host.engine(), live.copy.group.name, live.name
    await announce_all_versions(host, group, name)
    history = await read_history(host, group, name)
    head = await engine.downloads.fetch_manifest(history[-1], engine.timings.give_up_seconds)
    recorded = {path: loss for path, loss in live.copy.published_losses.items() if path in paths}
    edited = set(map(path_in_share, live.local.observation.changes))
    losses = {path: loss for path, loss in recorded.items() if path not in edited}
    # If another share has taken the name, none of its files is this device's loss.
    is_same_share = history[-1].share_id == live.copy.share_id
    sources = await asyncio.to_thread(
        _find_sources, engine.store, history, head, losses if is_same_share else {}
    )
    entries, unavailable, _, failure = await collect_available(engine, history, sources, "")
    if entries:
        manifest = await asyncio.to_thread(with_entries, head, entries, "A file", history[-1])
        await publish_restore(host, history, manifest, entries, "Undo an accident")
    live.apply(transitions.forget_published_losses, recorded.keys() - unavailable)
    await engine.sync.copies.save(live)
    if failure is not None:
        raise failure


def _find_sources(
    store: Store, history: Sequence[t.FileView], head: Manifest, losses: Mapping[str, PublishedLoss]
) -> dict[int, list[Entry]]:
    """Return the entries to restore, by the number of the newest listed version that has each. Blocks.

    Content that no listed version has is left out, because it may have been withdrawn.
    """

    def is_directory(path: str) -> bool:
        return isinstance(head.entry_at(path)[0], FolderEntry | None)

    wanted = {
        path: loss
        for path, loss in unchanged_in(head, losses).items()
        if all(map(is_directory, with_ancestors([parent_of(path)])))
    }
    found = []
    newer = head
    for version in reversed(history):
        if wanted and (manifest := store.manifest(version.manifest_id)) is not None:
            for path, entry in manifest.entries_not_in(newer).items():
                if path in wanted and state_of(entry) == wanted[path].before:
                    found.append((version.version, entry))
                    del wanted[path]
            newer = manifest
    # A file and a directory may have had one name in turn. The earlier one was there before the accident.
    return fitting_entries(reversed(found), present=())
