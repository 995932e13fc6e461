"""Adds a version to a share on the trackers, by compare-and-set on the share's head."""

from __future__ import annotations

import asyncio

from cluster.api import types as t
from peer.errors import translated_errors
from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.sharing.offers import Offers
from peer.storage.store import Store
from peer.tracker.agent import TrackerAgent
from state_machine.commands import PublishVersion
from state_machine.schema.lineage import Lineage
from trimaran.reports import FileEditors


async def publish_manifest(
    agent: TrackerAgent,
    store: Store,
    offers: Offers,
    group: GroupKey,
    name: str,
    manifest: Manifest,
    *,
    parent_id: int,
    message: str = "",
    is_automatic: bool = False,
    is_restore: bool = False,
    editors: FileEditors = "owner",
    lineage: Lineage | None = None,
    withdrawn_revision: int | None = None,
    redundant_stamps: tuple[int, ...] = (),
    idempotency_key: str | None = None,
) -> t.FileView:
    """Save a manifest, publish it as the successor of the version `parent_id`, and return the new version.

    A `parent_id` of 0 creates the share. If the head already has this manifest, the head is returned.
    `lineage` defaults to a successor of the head. This function does not offer the version to other peers.

    Raises `TrimaranError`, with the code `conflict` if the head is another version, and `OSError` if the
    home's disk is full.
    """
    # If this content was withdrawn earlier, a check of the offers that is still running would withdraw it
    # again.
    await offers.wait_for_withdrawals(group)
    # A working copy has saved it before its pending version.
    if await asyncio.to_thread(store.touch_manifest, manifest.id) is None:
        await asyncio.to_thread(store.save_manifest, manifest)
    # A read on this device may learn of the version before the response arrives, and no other peer has the
    # manifest.
    store.fetched.append((group, manifest.id))
    command = PublishVersion(
        group.name,
        name,
        kind=manifest.kind,
        size_bytes=manifest.size_bytes,
        pieces=manifest.pieces,
        piece_bytes=manifest.piece_bytes,
        manifest_id=manifest.id,
        replace=bool(parent_id),
        parent_id=parent_id or None,
        message=message,
        is_automatic=is_automatic,
        is_restore=is_restore,
        is_busy=bool(manifest.busy),
        editors=editors,
        lineage=lineage,
        withdrawn_revision=withdrawn_revision,
        redundant_stamps=redundant_stamps,
        machine=agent.announcer.machine,
    )
    with translated_errors():
        response = await agent.client.publish_file(command, key=idempotency_key)
    agent.views.apply(group, response.file)
    return response.file
