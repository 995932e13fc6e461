"""Nodes restored from stale copies of their data directories either catch up, or stop with instructions."""

from __future__ import annotations

import shutil
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from nodes import Nodes, three_nodes
from rig import Process, move_leader, wait_for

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


def test_node_restored_from_an_old_disk_image_catches_up(nodes: Nodes, tmp_path: Path) -> None:
    ana = nodes.person("ana")
    nodes.stop("n3")
    shutil.copytree(nodes.folder("n3"), tmp_path / "image")
    nodes.start("n3")
    move_leader("n1", nodes.options | {"TRIMARAN_OPERATOR": str(nodes.data)})
    for number in range(4):
        ana.ok("group", "create", f"group-{number}")
    reached = nodes.status("n1")["revision"]
    wait_for(lambda: nodes.status("n3")["revision"] >= reached, "n3 to confirm what the image lacks")
    nodes.kill("n3")
    restore_copy(nodes, "n3", tmp_path / "image")
    nodes.start("n3")
    nodes.wait_for_quorum("n3")
    nodes.stop("n2")  # From now on, every change needs n3.
    ana.ok("group", "create", "after")


def test_nodes_restored_from_different_times_never_serve_diverged_state(nodes: Nodes, tmp_path: Path) -> None:
    nodes.stop("n1", "n2", "n3")
    for node_id in ("n1", "n2"):
        shutil.copytree(nodes.folder(node_id), tmp_path / node_id)
    nodes.start("n1", "n2", "n3")
    nodes.wait_for_quorum("n3")
    nodes.person("night")
    wait_for(lambda: nodes.can_sign_in("night", "n3"), "the state at n3")
    nodes.kill("n1", "n2", "n3")

    for node_id in ("n1", "n2"):
        restore_copy(nodes, node_id, tmp_path / node_id)
    nodes.start("n1", "n2")
    nodes.wait_for_quorum("n1")
    for name in ("day1", "day2", "day3"):
        nodes.person(name)
    nodes.start("n3")
    n3 = nodes.running["n3"].process

    def is_settled() -> bool:
        return n3.poll() is not None or (
            nodes.can_sign_in("day3", "n3") and not nodes.can_sign_in("night", "n3")
        )

    wait_for(is_settled, "n3 to stop, or to have the state of the others")
    if n3.poll() is not None:
        message = nodes.running.pop("n3").process.communicate()[1]
        assert "trimaran tracker restore" in message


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
