"""How the cluster's status is assembled from the nodes' responses, and printed."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest

from cluster.api.tracker_health import Unready
from cluster.api.types import NodeView, Status, StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import Unavailable
from cluster.client.faults import Reader, diagnose_cluster, summarize_cluster
from cluster.client.survey import ClusterStatus, fetch_status
from trimaran import __version__
from trimaran.reports import Fault
from trimaran_cli.commands.operating.cluster_status import print_status
from trimaran_cli.output import Output


class Nodes:
    """A fake tracker client. Each node is ready, down, in a cafe, or not ready for the given reason."""

    def __init__(self, count: int, **reasons: str) -> None:
        self.ids = [f"n{number}" for number in range(1, count + 1)]
        self.reasons = reasons
        self.digests: dict[str, int] = {}
        self.indexes: dict[str, int] = {}  # The applied and committed index of a node, by default 7.
        self.claims_quorum = False  # Whether a node reports a quorum even if most nodes are down.
        self.passes_barrier = False
        self.are_in_homes = False
        self.versions: dict[str, str] = {}

    find_node = TrackerClient.find_node

    def with_timeout(self, seconds: float) -> Nodes:
        return self

    async def status(self, *, at: str | None = None) -> StatusResponse:
        answering = [
            node_id for node_id in self.ids if self.reasons.get(node_id) not in ("down", "in a cafe")
        ]
        node_id = answering[0] if at is None else at.removeprefix("http://")
        if node_id not in answering:
            raise Unavailable(f"{at}: no connection", code="unreachable")
        reason = self.reasons.get(node_id, "")
        views = [
            NodeView(
                id=other_id,
                address=f"http://{other_id}",
                raft=f"{other_id}:7100",
                role="leader" if other_id == "n1" else "follower",
                reachable=self.reasons.get(other_id) != "down",
                addresses=[f"http://{other_id}"] if self.are_in_homes else [],
                applied=self.indexes.get(node_id, 7) if other_id == node_id else 0,
                committed=self.indexes.get(node_id, 7) if other_id == node_id else 0,
            )
            for other_id in self.ids
        ]
        return StatusResponse(
            node=node_id,
            leader="n1",
            term=2,
            revision=5,
            cluster_id="c",
            quorum=self.claims_quorum or len(answering) > len(self.ids) // 2,
            ready=not reason,
            reason=reason,
            nodes=views,
            version=self.versions.get(node_id, __version__),
            state_digest=self.digests.get(node_id, 5),
            state_digest_at_ms=1000,
        )

    async def send(self, operation: Status) -> StatusResponse:
        if operation.linearizable and not self.passes_barrier:
            raise Unavailable("no majority")
        return await self.status()

    async def shown(self) -> ClusterStatus:
        status = await fetch_status(cast(TrackerClient, self), node_seconds_max=1.0)
        return msgspec.structs.replace(status, problems=diagnose_cluster(status, Reader(is_operator=True)))


async def document(count: int, **reasons: str) -> Any:
    return msgspec.to_builtins(await Nodes(count, **reasons).shown())


async def test_each_node_reports_its_version_and_readiness(capsys: pytest.CaptureFixture[str]) -> None:
    nodes = Nodes(3, n2="disk full", n3="down")
    status = await nodes.shown()
    print_status(Output(), status)
    lines = capsys.readouterr().out.splitlines()
    assert lines[-6:] == [
        "The tracker on the server n2 ran out of disk space, so sync has stopped.",
        "  Free up space on that disk.",
        "  n2: disk full.",
        "The tracker on the server n3 cannot be reached, so sync has stopped.",
        "  Start the tracker, or check its network.",
        "  n3: no connection.",
    ]
    rows = [line.split(maxsplit=6) for line in lines[-9:-6]]
    assert rows[0][2:] == ["leader", __version__, "7", "0", "ready"]
    assert rows[1][2:] == ["follower", __version__, "7", "0", "NOT READY"]
    assert rows[2][2:] == ["unknown", "-", "-", "-", "UNREACHABLE"]

    result = msgspec.to_builtins(status)["nodes"]
    assert (result[1]["role"], result[1]["reachable"], result[1]["applied"]) == ("follower", True, 7)
    assert (result[1]["ready"], result[1]["reason"], result[1]["version"]) == (
        False,
        "disk full",
        __version__,
    )
    assert result[2] == {
        "id": "n3",
        "address": "http://n3",
        "raft": "n3:7100",
        "role": None,
        "reachable": False,
        "applied": None,
        "committed": None,
        "lag": None,
        "ready": False,
        "reason": "no connection",
        "version": None,
        "is_voter": True,
        "clock_ahead_ms": 0,
        "cut_off_from": (),
        "disk": None,
        "is_in_home": False,
        "is_indirect": False,
        "user": "",
        "device": "",
        "machine": "",
    }


@pytest.mark.parametrize(
    ("count", "reasons", "expected"),
    [
        (1, {}, False),
        (2, {}, False),
        (3, {}, True),
        (3, {"n2": "down"}, False),
        (3, {"n2": "disk full"}, False),
        (4, {}, True),
        (4, {"n2": "down"}, False),
        (5, {"n2": "down"}, True),
        (5, {"n2": "down", "n3": "disk full"}, False),
    ],
)
async def test_the_status_says_whether_one_more_node_may_fail(
    count: int, reasons: dict[str, str], expected: bool
) -> None:
    assert (await document(count, **reasons))["tolerates_one_failure"] is expected


async def test_the_lag_is_relative_to_the_highest_commit_index() -> None:
    nodes = Nodes(3, n3="down")
    nodes.indexes["n2"] = 3
    assert [node["lag"] for node in msgspec.to_builtins(await nodes.shown())["nodes"]] == [0, 4, None]


async def test_a_leader_without_a_quorum_is_no_leader() -> None:
    result = await document(3, n1="down", n2="down")
    assert (result["quorum"], result["leader"]) == (False, None)


@pytest.mark.parametrize("passes_barrier", [False, True])
async def test_a_quorum_that_a_minority_claims_needs_a_read_barrier(passes_barrier: bool) -> None:
    nodes = Nodes(3, n2="down", n3="down")
    nodes.claims_quorum, nodes.passes_barrier = True, passes_barrier
    assert msgspec.to_builtins(await nodes.shown())["quorum"] is passes_barrier


async def test_nodes_with_different_data_are_noticed(capsys: pytest.CaptureFixture[str]) -> None:
    nodes = Nodes(3)
    assert msgspec.to_builtins(await nodes.shown())["equal_states"] is True
    nodes.digests["n3"] = 6
    status = await nodes.shown()
    assert msgspec.to_builtins(status)["equal_states"] is False
    print_status(Output(), status)
    assert "n3 does NOT hold the same data" in capsys.readouterr().out


async def test_an_outage_fits_a_terminal_of_80_columns(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    print_status(Output(), await Nodes(3, n2="its disk is full, " * 5, n3="down").shown())
    printed = capsys.readouterr().out
    assert "…" not in printed and "LAG" in printed


@pytest.mark.parametrize(("place", "works"), [("in a cafe", True), ("down", False)])
@pytest.mark.parametrize("are_in_homes", [True, False])
async def test_a_tracker_works_if_the_others_are_connected_to_it(
    place: str, works: bool, are_in_homes: bool
) -> None:
    nodes = Nodes(3, n3=place)
    nodes.are_in_homes = are_in_homes
    status = await nodes.shown()
    assert (status.nodes[2].ready, status.nodes[2].is_indirect, status.tolerates_one_failure) == (works,) * 3


@pytest.mark.parametrize(
    ("count", "reasons", "summary"),
    [
        (1, {"n1": "disk full"}, "0 of 1 working, so changes wait"),
        (2, {}, "2 of 2 online; failover needs 3"),
        (2, {"n2": "down"}, "1 of 2 online: no quorum, so changes wait"),
        (3, {}, "3 of 3 online; tolerates 1 failure"),
        (3, {"n2": Unready.DISK_STALLED}, "2 of 3 working; another failure would block changes"),
        (3, {"n1": "down", "n3": "down"}, "1 of 3 online: no quorum, so changes wait"),
        (5, {}, "5 of 5 online; tolerates 2 failures"),
    ],
)
async def test_the_summary_counts_only_working_trackers(
    count: int, reasons: dict[str, str], summary: str
) -> None:
    assert summarize_cluster(await Nodes(count, **reasons).shown()) == summary


@pytest.mark.parametrize(
    ("reason", "code", "stops_sync"),
    [
        (Unready.CLONED, "tracker-cloned", False),
        (Unready.FORMER_CA, "tracker-former-ca", True),
        ("stopping", "tracker-not-ready", True),
        ("a reason of a later release", "tracker-not-ready", True),
    ],
)
async def test_the_reason_of_the_only_node_has_a_code(reason: str, code: str, stops_sync: bool) -> None:
    [problem] = (await Nodes(1, n1=reason).shown()).problems
    assert (problem.code, problem.stops_sync) == (code, stops_sync)


async def test_a_faulty_server_behind_a_load_balancer_does_not_stop_sync() -> None:
    nodes = Nodes(3, n1="disk full", n2="in a cafe", n3="in a cafe")
    nodes.claims_quorum = nodes.passes_barrier = True
    [problem] = (await nodes.shown()).problems
    assert (problem.code, problem.stops_sync) == ("tracker-disk-full", False)


async def test_no_removal_is_advised_without_a_quorum() -> None:
    status = await Nodes(3, n3="down").shown()
    assert "cluster remove n3" in status.problems[0].text
    problems = diagnose_cluster(msgspec.structs.replace(status, quorum=False), Reader())
    assert "cluster remove" not in " ".join(problem.text for problem in problems)


async def test_a_tracker_before_the_oldest_release_is_named() -> None:
    nodes = Nodes(3)
    nodes.versions["n3"] = "1.1.0"
    [problem] = (await nodes.shown()).problems
    assert (problem.code, problem.trackers, problem.stops_sync) == ("tracker-outdated", ["n3"], False)
    assert "Upgrade Trimaran" in problem.remedy and "1.1.0" in problem.text


def test_troubleshooting_explains_every_code() -> None:
    text = (Path(__file__).parents[2] / "docs/troubleshooting.md").read_text()
    section = text.partition("## Problems in status")[2].partition("\n## ")[0]
    cells = [line.split("|")[1] for line in section.splitlines() if line.startswith("| `")]
    assert set(re.findall("`(.+?)`", "".join(cells))) == set(Fault)
