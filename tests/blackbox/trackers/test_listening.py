"""A node listens for IPv4 and IPv6 at once, and under its additional names."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from rig import Process, run, wait_for

from cluster.api.invite_links import parse_invite_link
from testkit.network.ports import free_ports


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="optional: this machine has no IPv6")
def test_a_node_serves_ipv4_and_ipv6(tmp_path: Path) -> None:
    http, raft = free_ports(2)
    folder = str(tmp_path / "n1")
    made = run(
        *("tracker", "init", "--node-id", "n1", "--data-dir", folder, "--name", "::1"),
        *("--http", f"127.0.0.1:{http}", "--http-listen", f"[::]:{http}"),
        *("--raft", f"127.0.0.1:{raft}", "--raft-listen", f"[::]:{raft}"),
        environment={"TRIMARAN_HOME": str(tmp_path / "home")},
    )
    assert made.code == 0, made
    node = Process(["tracker", "run", "--data-dir", folder], {})
    try:
        for host in ("127.0.0.1", "[::1]"):
            wait_for(
                lambda host=host: (
                    run(
                        *(
                            "cluster",
                            "status",
                            "--trackers",
                            f"https://{host}:{http}",
                            "--ca",
                            made.json["ca"],
                        ),
                        environment={"TRIMARAN_HOME": str(tmp_path / "home")},
                    ).code
                    == 0
                ),
                f"an answer over {host}",
            )
    finally:
        assert node.stop() == 0


def test_an_invite_has_the_name_of_the_load_balancer(tmp_path: Path) -> None:
    http, raft = free_ports(2)
    folder, home = str(tmp_path / "n1"), {"TRIMARAN_HOME": str(tmp_path / "home")}
    addresses = ("--http", f"127.0.0.1:{http}", "--raft", f"127.0.0.1:{raft}")
    assert (
        run("tracker", "init", "--node-id", "n1", "--data-dir", folder, *addresses, environment=home).code
        == 0
    )
    node = Process(["tracker", "run", "--data-dir", folder], {"TRIMARAN_NAME": "trackers.example"})
    try:
        wait_for(lambda: run("cluster", "operator", "list", environment=home).code == 0, "the node's start")
        link = parse_invite_link(run("invite", "create", "--tracker", environment=home).json["link"])
        assert f"https://trackers.example:{http}" in link.other_trackers
    finally:
        assert node.stop() == 0
