"""The estimate of the state's size covers its real memory use, and whatever a removal can add."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st
from state_worlds import run

from state_machine import commands as c
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied

PEERS = [letter * 52 for letter in "abcdefgh"]


def commands_for(workload: str, name: str, manifest_id: str) -> Iterator[c.AnyCommand]:
    yield c.PublishVersion("g", name, "file", 1, 1, 1 << 20, manifest_id, actor="ana", message=name[:200])
    if workload == "swarms":
        update = c.SwarmUpdate("g", name, manifest_id, complete=True)
        yield c.AnnouncePeers(tuple(c.Announcement(peer, "ana", (), (update,)) for peer in PEERS), 1)
    elif workload == "removals":
        yield c.RemoveFile("g", name, actor="ana")
    elif workload == "renames":
        yield c.RenameFile("g", name, name + "2nd", actor="ana")


@pytest.mark.parametrize("prefix", ["model-", "😀" + "x" * 240], ids=["short", "wide"])
@pytest.mark.parametrize("workload", ["files", "swarms", "removals", "renames"])
def test_the_estimate_follows_the_allocated_memory(workload: str, prefix: str) -> None:
    machine = StateMachine()
    run(machine, c.RegisterUser("ana", "h", 1))
    run(machine, c.CreateGroup("g", actor="ana"))
    for peer in PEERS:
        run(machine, c.PutPeer(peer, "ana", 1, peer))
    tracemalloc.start()
    try:
        for number in range(200):
            for command in commands_for(workload, f"{prefix}{number}", f"{number:064x}"):
                assert isinstance(run(machine, command), Applied)
        allocated_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # A file with a short name and one version is charged mostly for what its removal could add.
    assert 0.8 < machine.state.estimated_bytes() / allocated_bytes < 8


@given(st.text("x😀", min_size=1, max_size=60), st.integers(1, 12), st.integers(0, 11))
def test_removals_never_raise_the_estimate(name: str, versions: int, withdrawn: int) -> None:
    machine = StateMachine()
    run(machine, c.RegisterUser("ana", "h", 1))
    run(machine, c.CreateGroup("g", actor="ana"))
    for number in range(versions):
        content = "file", 1, 1, 1 << 20, f"{number:064x}"
        run(machine, c.PublishVersion("g", name, *content, actor="ana", message=name, replace=True))
    for removal in (
        *(c.RemoveVersion("g", name, number, actor="ana") for number in range(1, versions)[:withdrawn]),
        c.RemoveFile("g", name, actor="ana"),
        c.PurgeFile("g", name, actor="ana"),
    ):
        before = machine.state.estimated_bytes()
        assert isinstance(run(machine, removal), Applied)
        assert machine.state.estimated_bytes() <= before
    (tombstone,) = machine.state.removed_files.rows("g").values()
    assert [(version.number, version.message) for version in tombstone.versions] == [(versions, "")]
