"""A member who publishes a version without having any of its bytes, as a hostile program could."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from peer.chunks import ChunkList
from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.swarm.swarm import Swarm
from testkit.peers.sessions import Session


async def publish_bait(
    session: Session, name: str, manifest: Manifest, lists: Iterable[ChunkList] = (), *, serves: bool = True
) -> None:
    """Publish a manifest in `boats`. With `serves`, send it and the chunk lists to all who ask."""
    engine = await session.start_engine()
    await engine.agent.ensure_token("boats")
    group = GroupKey("boats", engine.agent.credentials.require_group_id("boats"))
    copy = engine.catalog.copy_at(group, name, Path("/nowhere", name))
    replaced = await engine.publisher.file_in_group("boats", name)
    await engine.publisher.publish(copy, manifest, replaces=replaced)
    if serves:
        engine.store.index.put_lists(group, lists)
        swarm = Swarm(engine.peer_id, group, manifest.id, manifest.pieces)
        swarm.names.add(name)
        engine.swarms.add(swarm)
        engine.catalog.announce(swarm)
        await engine.agent.announcer.flush()
