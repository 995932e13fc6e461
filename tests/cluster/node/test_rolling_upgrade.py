"""Rolling upgrades of real tracker processes to a synthetic next release."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from state_machine.cluster_version import CLUSTER_VERSION_MAX, UnsupportedClusterVersionError
from testkit.logins import log_in
from testkit.trackers.next_version import NEW_COMMAND_PREFIX, NEXT_LEVEL, as_next_version
from testkit.trackers.processes import PROGRAM, READY_SECONDS, Trackers
from testkit.waiting import eventually, until

PASSWORD = "correct horse battery"
NEW_GROUP = f"{NEW_COMMAND_PREFIX}boats"


@pytest.fixture
async def trackers(tmp_path: Path) -> AsyncIterator[Trackers]:
    cluster = Trackers(tmp_path)
    try:
        await cluster.start()
        await cluster.client().register("ana", PASSWORD)
        yield cluster
    finally:
        await cluster.close()


async def signed_in(trackers: Trackers, *node_ids: str) -> TrackerClient:
    return await log_in(trackers.client(*node_ids), "ana", PASSWORD)


async def upgrade(trackers: Trackers, node_id: str) -> None:
    if trackers.nodes[node_id].is_alive:
        assert await trackers.terminate(node_id) == 0
    trackers.nodes[node_id].program = as_next_version(PROGRAM)
    await trackers.start(node_id)


async def cluster_versions(trackers: Trackers) -> set[int | None]:
    """Return the cluster versions that the nodes report, with None for a node that is stopped."""
    statuses = [
        await eventually(partial(trackers.status, node_id)) if node.is_alive else None
        for node_id, node in trackers.nodes.items()
    ]
    return {status.cluster_version if status else None for status in statuses}


@pytest.mark.slow
async def test_rolling_upgrade_under_writes_and_rejected_downgrade(trackers: Trackers) -> None:
    writer = await signed_in(trackers)
    created: list[str] = []
    write_wanted = True

    async def write() -> None:
        while write_wanted:
            name = f"group-{len(created)}"
            await writer.create_group(name)
            created.append(name)
            await asyncio.sleep(0.1)  # This keeps the user within the quota of groups.

    async def wait_for_more_writes() -> None:
        count = len(created)
        await until(lambda: writing.done() or len(created) > count + 3, READY_SECONDS, "more writes")

    async def is_upgraded() -> bool:
        return await cluster_versions(trackers) == {NEXT_LEVEL}

    writing = asyncio.create_task(write())
    try:
        for node_id in ("n1", "n2"):
            await upgrade(trackers, node_id)
            await wait_for_more_writes()

        # A majority, including the leader, supports the next version. That is not enough to use it.
        # Stopping the old node makes an upgraded node the leader. A leadership transfer could lose its election.
        assert await trackers.terminate("n3") == 0
        await wait_for_more_writes()
        await trackers.start("n3")
        await wait_for_more_writes()
        with pytest.raises(TrackerError) as rejected:
            await (await signed_in(trackers, "n1")).create_group(NEW_GROUP)
        assert rejected.value.code == "unsupported"
        assert await cluster_versions(trackers) == {CLUSTER_VERSION_MAX}

        # Nor is it enough that the only old node is offline.
        assert await trackers.terminate("n3") == 0
        await wait_for_more_writes()
        assert await cluster_versions(trackers) == {CLUSTER_VERSION_MAX, None}

        await upgrade(trackers, "n3")
        await until(is_upgraded, READY_SECONDS, "the next cluster version")
        await wait_for_more_writes()
    finally:
        write_wanted = False
        await writing
    await writer.create_group(NEW_GROUP)

    async def groups_at(node_id: str) -> set[str]:
        return {group.name for group in (await (await signed_in(trackers, node_id)).list_groups()).groups}

    for node_id in trackers.nodes:
        assert await groups_at(node_id) == {*created, NEW_GROUP}

    # The old release exits when it reaches the newer entries in its log, and says which version it needs.
    node = trackers.nodes["n3"]
    assert await trackers.terminate("n3") == 0
    node.program = PROGRAM
    node.start()
    await until(lambda: not node.is_alive, READY_SECONDS, "the exit of the old release")
    assert await trackers.terminate("n3") == 1
    assert str(UnsupportedClusterVersionError(NEXT_LEVEL)) in node.log.read_text()

    await upgrade(trackers, "n3")
    assert await groups_at("n3") == {*created, NEW_GROUP}
