"""Acknowledged writes survive node failures and a full restart, and nodes can join and leave."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from rig import Cluster, Person, Process, run, running_cluster, wait_for

from cluster.api.invite_links import parse_invite_link
from testkit.network.ports import free_base_port


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Cluster]:
    with running_cluster(tmp_path) as cluster:
        yield cluster


@pytest.mark.slow
def test_the_leader_dies_then_all_and_nothing_acknowledged_is_lost(fresh: Cluster, tmp_path: Path) -> None:
    ana = Person(fresh.options, tmp_path / "ana", "ana")
    ana.ok("register", "ana")
    ana.ok("group", "create", "before")
    dead = fresh.kill_leader()
    ana.ok("group", "create", "during")
    status = wait_for(lambda: (s := fresh.status())["leader"] not in (None, dead) and s, "a new leader")
    assert status["quorum"] is True
    # The dead node is restarted manually, and catches up.
    (data_dir,) = [node["data_dir"] for node in fresh.nodes if node["id"] == dead]
    back = Process(["tracker", "run", "--data-dir", data_dir], {})
    try:
        wait_for(
            lambda: (
                all(node["reachable"] for node in fresh.status()["nodes"])
                and len({node["applied"] for node in fresh.status()["nodes"]}) == 1
            ),
            "the node to catch up",
        )
        # `tracker local` loses its own nodes. When it is run again, it leaves the restarted node alone.
        for node in fresh.nodes:
            if node["id"] != dead:
                os.kill(node["pid"], signal.SIGKILL)
        assert fresh.process.process.wait(20) == 6
        fresh.process.process.communicate()
        message = ana.rejected(6, "member", "list", "before")["message"]
        lost = " and ".join(node["id"] for node in fresh.nodes if node["id"] != dead)
        assert message == f"The trackers on the servers {lost} cannot be reached, so sync has stopped."
        fresh.start()
        assert [node["id"] for node in fresh.nodes] == ["n1", "n2", "n3"]
        assert back.ready in fresh.nodes
        again = fresh.run(
            "tracker", "local", "--data-dir", str(fresh.data_dir), "--base-port", str(fresh.base_port)
        )
        assert (again.code, again.error["code"]) == (5, "conflict")
    finally:
        assert back.stop() == 0
    # All nodes are killed and restarted.
    for node in fresh.nodes:
        if node["id"] != dead:
            os.kill(node["pid"], signal.SIGKILL)
    assert fresh.process.process.wait(20) == 6
    fresh.process.process.communicate()
    aliases = fresh.options["TRIMARAN_TRACKERS"].replace("127.0.0.1", "localhost")
    both = f"{aliases},{fresh.options['TRIMARAN_TRACKERS']}"
    details = ana.rejected(6, "group", "list", "--trackers", both)["details"]
    assert sum(line.startswith("https://") for line in details) == 3
    fresh.start()
    assert {group["name"] for group in ana.ok("group", "list")} == {"before", "during"}


def test_client_fails_over_from_its_only_configured_tracker(fresh: Cluster, tmp_path: Path) -> None:
    """The home learns the other nodes' addresses from the one that it was given."""
    named, *_ = fresh.nodes
    cho = Person(fresh.options, tmp_path / "cho", "cho")
    cho.environment["TRIMARAN_TRACKERS"] = named["http"]
    cho.ok("register", "cho")
    del cho.environment["TRIMARAN_TRACKERS"]
    os.kill(named["pid"], signal.SIGKILL)
    cho.ok("group", "create", "crew")
    assert [group["name"] for group in cho.ok("group", "list")] == ["crew"]
    wait_for(lambda: cho.run("cluster", "status").json["quorum"], "a quorum")
    assert cho.ok("login", "cho")["user"] == "cho"
    # If an option names other trackers, the home's own are not used as a fallback.
    cho.rejected(6, "group", "list", environment={"TRIMARAN_TRACKERS": "https://127.0.0.1:9"})


def test_an_invite_outlives_the_tracker_that_created_it(fresh: Cluster, tmp_path: Path) -> None:
    ana = Person(fresh.options, tmp_path / "ana", "ana")
    ana.ok("register", "ana")
    ana.ok("group", "create", "crew")
    invite = ana.ok("invite", "create", "crew")["link"]
    (first,) = [node for node in fresh.nodes if node["http"] == parse_invite_link(invite).tracker]
    os.kill(first["pid"], signal.SIGKILL)
    home = {"TRIMARAN_HOME": str(tmp_path / "ben")}
    try:
        joined = run("join", invite, "--name", "ben", environment=home)
        assert joined.code == 0, joined
    finally:
        run("stop", environment=home)


def test_operator_sees_the_cluster_while_the_local_node_is_down(fresh: Cluster) -> None:
    home = {"TRIMARAN_HOME": str(fresh.data_dir.with_name("operator-home"))}
    noted = Path(fresh.nodes[0]["data_dir"]) / "trackers.txt"
    wait_for(lambda: noted.exists() and len(noted.read_text().split()) == 3, "the list of trackers")

    def status_when(exit_code: int, reachable: list[bool], *, tolerates_one_failure: bool) -> Any:
        """Wait for a status. Any status can be different for a moment, during an election."""

        def matching() -> Any:
            done = run("cluster", "status", environment=home)
            seen = [node["reachable"] for node in done.json["nodes"]], done.json["tolerates_one_failure"]
            return (done.code, *seen) == (exit_code, reachable, tolerates_one_failure) and done.json

        return wait_for(matching, f"the exit code {exit_code} with the nodes {reachable}")

    status_when(0, [True, True, True], tolerates_one_failure=True)
    os.kill(fresh.nodes[0]["pid"], signal.SIGKILL)
    status_when(0, [False, True, True], tolerates_one_failure=False)
    os.kill(fresh.nodes[1]["pid"], signal.SIGKILL)
    # The last node may not have noticed yet.
    assert run("cluster", "status", environment=home).json["quorum"] is False
    no_quorum = status_when(6, [False, False, True], tolerates_one_failure=False)
    assert (no_quorum["quorum"], no_quorum["leader"]) == (False, None)
    assert no_quorum["nodes"][2]["reason"] == "no quorum"


@pytest.mark.slow
def test_a_node_joins_by_invite_and_leaves(tmp_path: Path) -> None:
    port = free_base_port(3)
    first, second = tmp_path / "one", tmp_path / "two"
    home = {"TRIMARAN_HOME": str(tmp_path / "home")}
    made = run(
        *("tracker", "init", "--node-id", "n1", "--http", f"127.0.0.1:{port}"),
        *("--raft", f"127.0.0.1:{port + 100}", "--data-dir", str(first)),
        environment=home,
    )
    assert made.code == 0, made
    again = run(
        "tracker",
        "init",
        "--node-id",
        "n1",
        "--http",
        "h:1",
        "--raft",
        "h:2",
        "--data-dir",
        str(first),
        environment=home,
    )
    assert again.code == 2, again
    one = Process(["tracker", "run", "--data-dir", str(first)], {})
    two: Process | None = None
    try:
        invite = run(
            "invite",
            "create",
            "--tracker",
            "--node-id",
            "n2",
            "--raft",
            f"127.0.0.1:{port + 101}",
            environment=home,
            as_json=False,
        )
        assert invite.code == 0, invite
        file = tmp_path / "n2.invite"
        file.write_text(invite.out)
        joined = run(
            *(
                "tracker",
                "init",
                "--join",
                str(file),
                "--http",
                f"127.0.0.1:{port + 1}",
                "--data-dir",
                str(second),
            ),
            environment=home,
        )
        assert joined.code == 0, joined
        two = Process(["tracker", "run", "--data-dir", str(second)], {})
        trackers = {"TRIMARAN_TRACKERS": f"https://127.0.0.1:{port}", "TRIMARAN_CA": str(first / "ca.pem")}

        def roles() -> dict[str, str]:
            status = run("cluster", "status", environment=trackers).json
            return {node["id"]: node["role"] for node in status["nodes"]}

        wait_for(lambda: sorted(roles().values()) == ["follower", "leader"], "the new node")
        # The invite works only once.
        third = run(
            *("tracker", "init", "--join", str(file), "--http", f"127.0.0.1:{port + 2}"),
            *("--data-dir", str(tmp_path / "three")),
            environment=home,
        )
        assert third.code in (2, 4, 5), third
        removed = run("cluster", "remove", "n2", environment=home)
        assert removed.code == 0, removed
        wait_for(lambda: set(roles()) == {"n1"}, "the node to be gone")
    finally:
        if two is not None:
            two.kill()
        one.stop()
