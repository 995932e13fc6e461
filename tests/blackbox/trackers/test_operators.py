"""Operator certificates: lost disks, revocation, renewal, and what a removed machine can still do."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from nodes import Nodes, three_nodes
from rig import wait_for

from cluster.api import certificates
from cluster.node.certificates.authority import ClusterAuthority

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with three_nodes(tmp_path / "trackers") as running:
        first = str(running.folder("n1"))
        wait_for(
            lambda: running.ok("cluster", "operator", "list", "--operator", first)["operators"],
            "the first operator",
        )
        yield running


def test_an_operator_is_added_although_the_first_node_never_ran(tmp_path: Path) -> None:
    nodes = Nodes.create(tmp_path / "trackers")
    try:
        nodes.start("n2", "n3")
        nodes.wait_for_quorum("n2")
        nodes.ok("cluster", "operator", "add", "--data-dir", str(nodes.folder("n2")), "--name", "ana")
        nodes.ok("cluster", "remove", "n1")
        listed = wait_for(lambda: nodes.ok("cluster", "operator", "list")["operators"], "the list")
        assert [operator["name"] for operator in listed] == ["ana"]
    finally:
        nodes.kill(*nodes.running)


def test_the_cluster_can_be_operated_after_the_first_nodes_disk_is_lost(nodes: Nodes, tmp_path: Path) -> None:
    nodes.kill("n1")
    shutil.rmtree(nodes.folder("n1"))
    n2 = str(nodes.folder("n2"))
    doctor = nodes.run("tracker", "doctor", n2)
    found = {check["name"]: check["detail"] for check in doctor.json["checks"]}
    assert doctor.code == 2
    assert found["clocks"] == "unknown for n1"
    assert "n2 has no connection to n1" in found["addresses"]
    rejected = nodes.run("cluster", "remove", "n1", "--operator", n2)
    assert rejected.code == 4
    assert "cluster operator add" in rejected.error["hint"]

    made = nodes.ok("cluster", "operator", "add", "--data-dir", n2, "--name", "ana")
    removed = nodes.ok("cluster", "remove", "n1")
    assert removed["revoked_operators"] == ["operator"], "the lost disk may be in other hands"
    invite = nodes.ok(
        "invite", "create", "--tracker", "--node-id", "n4", "--raft", f"127.0.0.1:{nodes.port + 100}"
    )

    listed = {operator["name"]: operator for operator in nodes.ok("cluster", "operator", "list")["operators"]}
    assert listed["ana"]["key"] == made["key"]
    assert listed["operator"]["revoked_at_ms"]
    entries = nodes.ok("cluster", "log")["entries"]
    assert [(entry["who"], entry["action"], *entry["parameters"].values()) for entry in entries] == [
        ("ana", "create_cluster_invite", "tracker", invite["id"], "n4"),
        ("ana", "remove_node", "n1"),
        ("node n2", "create_operator", "ana"),
    ]
    assert entries[0]["address"] == "127.0.0.1"

    # A colleague gets her own certificate, which is then revoked.
    bea = tmp_path / "bea"
    nodes.ok("cluster", "operator", "add", "--data-dir", n2, "--name", "bea", "-o", str(bea))
    nodes.ok("cluster", "config", "registration", "invitation", "--operator", str(bea), TRIMARAN_TRACKERS="")
    nodes.ok("cluster", "operator", "revoke", "bea", "--operator", n2)
    rejected = nodes.run("cluster", "config", "registration", "open", "--operator", str(bea))
    assert (rejected.code, rejected.error["code"]) == (4, "operators-only")


def test_removed_machine_cannot_create_an_operator(nodes: Nodes, tmp_path: Path) -> None:
    nodes.person("ana")
    nodes.ok("cluster", "remove", "n3", "--operator", str(nodes.folder("n1")))
    n3 = nodes.folder("n3")
    rejected = nodes.run("cluster", "operator", "add", "--data-dir", str(n3))
    assert (rejected.code, rejected.error["code"]) == (4, "operators-only")

    thief = tmp_path / "thief"
    sign_operator(n3, thief)  # Every node has the CA key.
    rejected = nodes.run(
        "cluster",
        "user",
        "reset",
        "ana",
        "--set-password",
        "--yes",
        "--operator",
        str(thief),
        TRIMARAN_NEW_PASSWORD="known to the thief",
    )
    assert (rejected.code, rejected.error["code"]) == (4, "operators-only")
    assert nodes.can_sign_in("ana", "n1"), "with her own password"


def test_an_operators_certificate_is_renewed_by_using_it(nodes: Nodes, tmp_path: Path) -> None:
    n1 = nodes.folder("n1")
    nodes.stop("n1")
    sign_operator(n1, n1 / "operator", age=timedelta(days=4 * 365 + 300))
    nodes.start("n1")
    nodes.wait_for_quorum("n1")
    before = certificates.load_certificate(n1 / "operator" / "operator.pem").not_valid_after_utc
    nodes.ok("cluster", "config", "registration", "invitation", "--operator", str(n1))
    after = certificates.load_certificate(n1 / "operator" / "operator.pem").not_valid_after_utc
    assert after - before > timedelta(days=4 * 365)
    nodes.ok("cluster", "config", "registration", "open", "--operator", str(n1))

    sign_operator(n1, tmp_path / "ended", age=timedelta(days=5 * 365 + 30))
    rejected = nodes.run("cluster", "config", "registration", "open", "--operator", str(tmp_path / "ended"))
    assert rejected.code == 4
    assert "expired on" in rejected.error["message"]
    assert "cluster operator add" in rejected.error["hint"]


def sign_operator(node: Path, output: Path, age: timedelta = timedelta(0)) -> None:
    """Sign an operator certificate with the CA key in a node's directory, bypassing the cluster."""
    output.mkdir(exist_ok=True)
    key = certificates.new_key()
    authority = ClusterAuthority.load(node / "ca.pem", node / "ca" / "ca.key")
    request = certificates.make_csr(key, "someone")
    pem = authority.issue_operator(request, "someone", now=datetime.now(UTC) - age)
    (output / "operator.pem").write_text(pem)
    (output / "operator.key").write_bytes(certificates.key_pem(key))
