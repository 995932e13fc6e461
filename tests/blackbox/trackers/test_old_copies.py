"""Nodes restored from stale copies of their data directories either catch up, or stop with instructions."""

from __future__ import annotations

import shutil
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from nodes import Nodes, three_nodes
from rig import Process, move_leader, wait_for

from cluster.node.data_folder import DataFolder
from testkit.network.ports import free_base_port

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with three_nodes(tmp_path / "trackers") as running:
        yield running


def readiness(url: str, ca: Path) -> str:
    """Return the body of the node's readiness response."""
    context = ssl.create_default_context(cafile=str(ca))
    try:
        with urllib.request.urlopen(f"{url}/readyz", context=context, timeout=30) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as error:
        return error.read().decode()


def restore_copy(nodes: Nodes, node_id: str, copy: Path) -> None:
    shutil.rmtree(nodes.folder(node_id))
    shutil.copytree(copy, nodes.folder(node_id))


def lose_a_night(nodes: Nodes, tmp_path: Path, restore: Callable[[Nodes, str, Path], None]) -> None:
    """Register the user `night`, and return n1 and n2 to their state before that. Only these two then run."""
    nodes.stop("n1", "n2", "n3")
    for node_id in ("n1", "n2"):
        shutil.copytree(nodes.folder(node_id), tmp_path / node_id)
    nodes.start("n1", "n2", "n3")
    nodes.wait_for_quorum("n3")
    nodes.person("night")
    wait_for(lambda: nodes.can_sign_in("night", "n3"), "the state at n3")
    nodes.kill("n1", "n2", "n3")
    for node_id in ("n1", "n2"):
        restore(nodes, node_id, tmp_path / node_id)
    nodes.start("n1", "n2")


def test_restored_nodes_wait_for_the_one_that_has_forgotten_nothing(nodes: Nodes, tmp_path: Path) -> None:
    lose_a_night(nodes, tmp_path, restore_copy)
    status = nodes.status("n1")
    problems = {problem["code"]: problem for problem in status["problems"]}
    assert not status["quorum"] and problems["tracker-restored"]["trackers"] == ["n1", "n2"]
    assert problems["tracker-unreachable"]["details"][-1].endswith("trimaran tracker restore DIR")

    nodes.start("n3")
    wait_for(lambda: nodes.status("n1")["tolerates_one_failure"], "all nodes to catch up")
    nodes.kill("n3")
    wait_for(lambda: nodes.can_sign_in("night", "n1"), "the restored nodes to serve what they had lost")


def roll_back_disk(nodes: Nodes, node_id: str, copy: Path) -> None:
    """Leave the traces of a rollback below the file system: none."""
    for old in (copy / "raft").glob("journal*"):
        (nodes.folder(node_id) / "raft" / old.name).write_bytes(old.read_bytes())


def test_node_with_a_conflicting_log_stays_stopped_until_it_rejoins(nodes: Nodes, tmp_path: Path) -> None:
    lose_a_night(nodes, tmp_path, roll_back_disk)
    nodes.wait_for_quorum("n1")
    for node_id in (
        "n1",
        "n2",
        "n1",
    ):  # The terms overtake that of n3, so the logs differ at its commit index.
        move_leader(node_id, nodes.options | {"TRIMARAN_OPERATOR": str(nodes.data)})
    nodes.person("day")
    folder = str(nodes.folder("n3"))
    for _ in range(2):
        stopped = nodes.run("tracker", "run", "--data-dir", folder)
        assert stopped.code == 8 and "trimaran tracker rejoin" in stopped.err, stopped

    assert "conflicts with the log" in nodes.run("tracker", "doctor", folder).out
    assert "--yes" in nodes.run("tracker", "rejoin", folder).err
    nodes.stop("n2")
    wait_for(lambda: not nodes.status("n1")["quorum"], "n1 to lose its quorum")
    assert "no majority" in nodes.run("tracker", "rejoin", folder, "--yes").err
    nodes.start("n2")
    nodes.wait_for_quorum("n1", "n2")
    assert Path(nodes.ok("tracker", "rejoin", folder, "--yes")["old_log"]).is_dir()
    nodes.start("n3")
    wait_for(lambda: nodes.status("n1")["tolerates_one_failure"], "n3 to catch up")
    nodes.kill("n1")
    wait_for(lambda: nodes.can_sign_in("day", "n3"), "n3 to serve the state of the others")


@pytest.mark.long
def test_one_of_two_nodes_rejoins_with_a_damaged_log(nodes: Nodes) -> None:
    nodes.ok("cluster", "remove", "n3", "--yes", TRIMARAN_OPERATOR=str(nodes.data))
    nodes.person("ana")
    wait_for(lambda: len(DataFolder(nodes.folder("n2")).members()) == 2, "n2 to save the members")
    nodes.stop("n2")
    with next((nodes.folder("n2") / "raft").glob("journal-*")).open("r+b") as segment:
        segment.seek(200)
        segment.write(b"damage")
    assert "tracker rejoin" in nodes.run("tracker", "run", "--data-dir", str(nodes.folder("n2"))).err
    wait_for(lambda: not nodes.status("n1")["quorum"], "n1 to lose its quorum")
    assert "Restore from n1 instead" in nodes.run("tracker", "restore", str(nodes.folder("n2")), "--yes").err
    nodes.ok("tracker", "rejoin", str(nodes.folder("n2")), "--yes")
    nodes.start("n2")
    wait_for(lambda: nodes.can_sign_in("ana", "n2"), "n2 to catch up")


@pytest.mark.long
def test_rejoin_does_not_trust_a_removed_node(nodes: Nodes) -> None:
    nodes.stop("n3")
    nodes.ok("cluster", "remove", "n3", "--yes", TRIMARAN_OPERATOR=str(nodes.data))
    folder = DataFolder(nodes.folder("n1"))
    wait_for(lambda: len(folder.members()) == 2, "n1 to save the members")
    nodes.stop("n1", "n2")
    nodes.start("n3")
    folder.hints_file.write_text(nodes.url("n3"))
    shutil.rmtree(folder.raft)
    assert "no other node responds" in nodes.run("tracker", "rejoin", str(folder.path), "--yes").err.lower()


def test_cloned_node_is_reported_by_both_instances(nodes: Nodes, tmp_path: Path) -> None:
    ana = nodes.person("ana")
    nodes.stop("n2")
    shutil.copytree(nodes.folder("n2"), tmp_path / "clone")
    nodes.start("n2")
    port = free_base_port(1)
    listen = ["--http-listen", f"127.0.0.1:{port}", "--raft-listen", f"127.0.0.1:{port + 100}"]
    nodes.running["clone"] = Process(["tracker", "run", "--data-dir", str(tmp_path / "clone"), *listen], {})
    for url in (nodes.url("n2"), f"https://127.0.0.1:{port}"):
        wait_for(
            lambda url=url: "another process runs" in readiness(url, nodes.data / "ca.pem"),
            f"{url} to say so",
        )
    ana.ok("group", "create", "meanwhile")

    # The leader must forget what only the clone has confirmed.
    nodes.kill("clone")
    ana.ok("group", "create", "afterwards")
    reached = nodes.status("n1")["revision"]
    wait_for(lambda: nodes.status("n2")["revision"] >= reached, "n2 to catch up")
