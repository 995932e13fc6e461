"""Nodes change their addresses, one at a time or all at once."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from nodes import IDS, Nodes, three_nodes
from rig import Process, move_leader, run, wait_for

pytestmark = pytest.mark.slow


def test_nodes_whose_addresses_change_are_found_again(tmp_path: Path) -> None:
    with three_nodes(tmp_path / "trackers") as nodes:
        ana = nodes.person("ana")
        nodes.stop("n3")
        _move(nodes, "127.0.0.5", "n3")
        nodes.start("n3")
        wait_for(
            lambda: _addresses(nodes, "127.0.0.1")["n3"].startswith("https://127.0.0.5:"), "the new address"
        )
        new = f"https://127.0.0.5:{nodes.port + 2}"
        wait_for(
            lambda: ana.run("group", "list", environment={"TRIMARAN_TRACKERS": new}).code == 0,
            "an answer there",
        )

        nodes.stop(*IDS)
        _move(nodes, "127.0.0.6", *IDS)
        others = ",".join(f"{node_id}=127.0.0.6:{_raft_port(nodes, node_id)}" for node_id in ("n2", "n3"))
        first = ["tracker", "run", "--data-dir", str(nodes.folder("n1")), "--peers", others]
        nodes.running["n1"] = Process([*first, "--name", "trackers.example"], {})
        nodes.start("n2")
        wait_for(
            lambda: sum("//127.0.0.6:" in url for url in _addresses(nodes, "127.0.0.6").values()) == 2,
            "two addresses",
        )
        # The last node starts under a leader that does not know its address.
        operator = {
            "TRIMARAN_OPERATOR": str(nodes.folder("n1")),
            "TRIMARAN_TRACKERS": f"https://127.0.0.6:{nodes.port}",
        }
        move_leader("n2", nodes.options | operator)
        nodes.start("n3")
        wait_for(
            lambda: all("//127.0.0.6:" in url for url in _addresses(nodes, "127.0.0.6").values()),
            "all addresses",
        )
        del ana.environment["TRIMARAN_TRACKERS"]  # Her home has only the old addresses.
        ana.ok("login", "ana", "--trackers", f"127.0.0.6:{nodes.port}")
        assert "127.0.0.6" in (ana.home / "config.toml").read_text()
        ana.ok("group", "create", "crew")


def test_node_reclaims_its_address_from_a_temporary_copy(tmp_path: Path) -> None:
    with three_nodes(tmp_path / "trackers") as nodes:
        nodes.stop("n3")
        shutil.copytree(nodes.folder("n3"), nodes.folder("copy"))
        _move(nodes, "127.0.0.5", "copy")
        nodes.start("copy")
        wait_for(lambda: "//127.0.0.5:" in _addresses(nodes, "127.0.0.1")["n3"], "the copy's address")
        nodes.stop("copy")
        nodes.start("n3")
        wait_for(lambda: _addresses(nodes, "127.0.0.1")["n3"] == nodes.url("n3"), "the node's own address")


def _addresses(nodes: Nodes, host: str) -> dict[str, str]:
    environment = nodes.options | {"TRIMARAN_TRACKERS": f"https://{host}:{nodes.port}"}
    done = run("cluster", "status", environment=environment)
    return {node["id"]: node["address"] for node in done.json["nodes"]} if done.code == 0 else {"n3": "-"}


def _move(nodes: Nodes, host: str, *node_ids: str) -> None:
    for node_id in node_ids:
        settings = nodes.folder(node_id) / "node.toml"
        text = settings.read_text()
        for old in ("127.0.0.1:", "127.0.0.5:"):
            text = text.replace(old, f"{host}:")
        settings.write_text(text)


def _raft_port(nodes: Nodes, node_id: str) -> int:
    (line,) = [
        line
        for line in (nodes.folder(node_id) / "node.toml").read_text().splitlines()
        if line.startswith("raft =")
    ]
    return int(line.strip('"').rpartition(":")[2])
