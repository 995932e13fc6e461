"""Disaster recovery from a surviving node's data directory, or from a snapshot."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from nodes import Nodes, three_nodes
from rig import Process, wait_for

from cluster.api.snapshot_file import SnapshotFile, encode
from cluster.node.errors import ConfigError, NodeConflictError
from cluster.node.recovery import new_cluster

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with three_nodes(tmp_path / "trackers") as running:
        yield running


def test_surviving_node_becomes_a_new_cluster(nodes: Nodes, tmp_path: Path) -> None:
    ana = nodes.person("ana")
    ana.ok("group", "create", "crew")
    old_cluster = nodes.status("n1")["cluster_id"]
    n3 = str(nodes.folder("n3"))
    wait_for(
        lambda: nodes.ok("cluster", "operator", "list", "--operator", str(nodes.folder("n1")))["operators"],
        "the list",
    )
    nodes.ok("cluster", "operator", "add", "--data-dir", n3, "--name", "former")
    nodes.ok("cluster", "operator", "revoke", "former", "--operator", str(nodes.folder("n1")))
    assert nodes.can_sign_in("ana", "n3")

    nodes.stop("n3")
    rejected = nodes.run("tracker", "restore", n3)
    assert rejected.code == 5, "the other two nodes are a majority"
    assert "n1 and n2 can be reached" in rejected.error["message"]

    nodes.kill("n1", "n2")
    content = nodes.run("tracker", "doctor", n3).json
    assert (content["users"], content["groups"], content["damage"]) == (1, 1, "")
    assert content["last_term"] >= 1
    elsewhere = nodes.run("tracker", "restore", n3, "--data-dir", str(tmp_path / "elsewhere"))
    assert elsewhere.code == 2, "a node is restored only in place"
    recovered = nodes.ok("tracker", "restore", "--yes", n3)
    assert recovered["old_cluster_id"] == old_cluster != recovered["cluster_id"]
    nodes.start("n3")
    nodes.wait_for_quorum("n3")
    assert nodes.status("n3")["revision"] > 1_000_000_000
    assert ana.ok("status").items() >= {"user": "ana", "signed_in": True}.items(), "the session goes on"
    ana.ok("group", "create", "after")
    assert (
        nodes.run("cluster", "config", "registration", "open", "--operator", str(nodes.folder("n1"))).code
        == 4
    ), "a lost disk"

    nodes.start("n1")  # A node of the old cluster returns.
    assert not nodes.status("n1")["quorum"]
    assert [node["id"] for node in nodes.status("n3")["nodes"]] == ["n3"]
    invite = tmp_path / "n4.invite"
    raft = f"127.0.0.1:{nodes.port + 101}"  # This was the address of n2.
    invite.write_text(
        nodes.ok("invite", "create", "--tracker", "--node-id", "n4", "--raft", raft, "--operator", n3)["link"]
    )
    n4 = str(nodes.data / "n4")
    nodes.ok("tracker", "init", "--join", str(invite), "--http", nodes.url("n2"), "--data-dir", n4)
    nodes.running["n4"] = Process(["tracker", "run", "--data-dir", n4], {})
    wait_for(lambda: nodes.can_sign_in("ana", "n2"), "the state at the new node")


def test_running_peers_continue_after_a_repeated_recovery(nodes: Nodes, tmp_path: Path) -> None:
    ana, ben = nodes.person("ana"), nodes.person("ben")
    ana.ok("group", "create", "crew")
    ben.ok("group", "join", "crew")
    ana.ok("member", "accept", "crew", "ben")
    for name in ("before", "after"):
        (tmp_path / name).write_text(name * 1000)
    ana.start_peer()
    ben.start_peer()
    try:
        for name in ("before", "after"):
            ana.ok("share", str(tmp_path / name), "--group", "crew")
        ben.ok("get", "crew/before", "-o", str(tmp_path / "got"))
        nodes.stop(*nodes.running)
        folder = nodes.folder("n1")
        identity = folder / "cluster.json"
        old = identity.read_bytes()
        nodes.ok("tracker", "restore", "--yes", str(folder))
        identity.write_bytes(old)  # This file is written last, so a kill leaves the old one.
        content = nodes.run("tracker", "doctor", str(folder)).json
        assert (content["users"], content["damage"]) == (2, "")
        nodes.ok("tracker", "restore", "--yes", str(folder))
        nodes.start("n1")
        nodes.wait_for_quorum("n1")
        ben.ok("get", "crew/after", "-o", str(tmp_path / "got"))
    finally:
        ana.stop_peer()
        ben.stop_peer()


def test_a_saved_snapshot_becomes_a_new_cluster(nodes: Nodes, tmp_path: Path) -> None:
    ana = nodes.person("ana")
    file = tmp_path / "night.snapshot"
    secret = {"TRIMARAN_SNAPSHOT_PASSPHRASE": "a long passphrase"}
    operator = ("--operator", str(nodes.folder("n1")))
    nodes.ok("cluster", "snapshot", str(file), "--with-keys", *operator, **secret)
    assert nodes.ok("tracker", "doctor", str(file))["users"] == 1
    assert "not tested" in str(nodes.ok("tracker", "doctor", str(file))["checks"])
    assert "passphrase is correct" in str(nodes.ok("tracker", "doctor", str(file), **secret)["checks"])
    assert nodes.run("tracker", "doctor", str(file), TRIMARAN_SNAPSHOT_PASSPHRASE="another").code == 2
    nodes.person("ben")  # This user registers after the snapshot, and is lost.
    shutil.copy(nodes.folder("n1") / "tls/node.key", nodes.folder("n1") / "ca/ca.key")
    rejected = nodes.run("cluster", "snapshot", str(file), "--with-keys", *operator, **secret)
    assert "not the key of" in rejected.error["message"]
    nodes.kill(*nodes.running)
    (nodes.folder("n2") / "cluster.json").unlink()
    rejected = nodes.run(
        "tracker",
        "restore",
        str(file),
        "--data-dir",
        str(nodes.folder("n2")),
        "--http",
        "localhost:1",
        "--raft",
        "localhost:2",
        **secret,
    )
    assert "already is a node's data folder" in rejected.error["message"], (
        "its log is newer than the snapshot"
    )
    for node_id in ("n1", "n2", "n3"):
        shutil.rmtree(nodes.folder(node_id))

    argv = ["tracker", "restore", str(file), "--data-dir", str(nodes.folder("n1")), "--http", nodes.url("n1")]
    argv += ["--yes", "--raft", f"127.0.0.1:{nodes.port + 100}"]
    wrong = nodes.run(*argv, TRIMARAN_SNAPSHOT_PASSPHRASE="another")
    assert (wrong.code, "passphrase" in wrong.error["message"]) == (2, True)
    nodes.ok(*argv, **secret)
    assert nodes.run(*argv, **secret).code == 2, "the folder is used now"
    nodes.start("n1")
    nodes.wait_for_quorum("n1")
    assert ana.ok("status").items() >= {"user": "ana", "signed_in": True}.items(), (
        "the session goes on, and so does the CA"
    )
    assert nodes.can_sign_in("ana", "n1")
    assert not nodes.can_sign_in("ben", "n1")


def test_snapshot_directory_is_created_and_resolves_to_its_newest_snapshot(
    nodes: Nodes, tmp_path: Path
) -> None:
    save = ("cluster", "snapshot", "--operator", str(nodes.folder("n1")))
    folder, letter = tmp_path / "new/snapshots", tmp_path / "letter.txt"
    first = Path(nodes.ok(*save, str(folder), "--keep", "30")["path"])
    assert first.parent == folder
    saved = SnapshotFile(first)  # The copy below simulates clocks that were far ahead.
    (folder / "z.snapshot").write_bytes(
        b"".join(encode(replace(saved.description, created_at_ms=1 << 42), saved.state()))
    )
    nodes.person("ana")
    second = nodes.ok(*save, str(folder), "--keep", "30")["path"]
    assert nodes.ok("tracker", "doctor", str(folder))["path"] == second
    assert Path(nodes.ok(*save, f"{tmp_path}/other/")["path"]).parent == tmp_path / "other"
    assert "no snapshot" in nodes.run("tracker", "doctor", str(folder.parent)).error["message"]

    nodes.ok(*save, second)  # A snapshot may be overwritten.
    letter.write_text("precious")
    assert nodes.run(*save, str(letter)).code == 5
    assert letter.read_text() == "precious"

    (folder / "broken.snapshot").write_bytes(b"")  # The unreadable file could be the newest snapshot.
    assert "broken.snapshot" in nodes.run("tracker", "doctor", str(folder)).error["message"]


def test_a_damaged_snapshot_is_rejected(nodes: Nodes, tmp_path: Path) -> None:
    operator = ("--operator", str(nodes.folder("n1")))
    folder = tmp_path / "snapshots"
    folder.mkdir()
    file = Path(nodes.ok("cluster", "snapshot", str(folder), *operator)["path"])
    data = bytearray(file.read_bytes())
    data[-40] ^= 1
    file.write_bytes(data)
    assert nodes.run("tracker", "doctor", str(file)).code != 0
    file.write_bytes(data[:-100])
    assert nodes.run("tracker", "doctor", str(file)).code != 0


def test_a_removal_is_repeated_before_the_restored_cluster_starts(nodes: Nodes, tmp_path: Path) -> None:
    ana, ben = nodes.person("ana"), nodes.person("ben")
    ana.ok("group", "create", "crew")
    ben.ok("group", "join", "crew")
    ana.ok("member", "accept", "crew", "ben")
    snapshot, folder = str(tmp_path / "night.snapshot"), nodes.folder("n1")
    secret = {"TRIMARAN_SNAPSHOT_PASSPHRASE": "a long passphrase"}
    nodes.ok("cluster", "snapshot", snapshot, "--with-keys", "--operator", str(folder), **secret)
    ana.ok("member", "remove", "crew", "ben")
    nodes.kill(*nodes.running)
    shutil.rmtree(folder)

    argv = ["tracker", "restore", snapshot, "--data-dir", str(folder), "--http", nodes.url("n1")]
    argv += ["--raft", f"127.0.0.1:{nodes.port + 100}"]
    unconfirmed = nodes.run(*argv, "--quiet", **secret)
    assert unconfirmed.code == 2 and "member:crew/ben" in unconfirmed.err
    assert nodes.run(*argv, "--yes", "--revoke", "member:crew/typo", **secret).code == 2
    assert not folder.exists()
    nodes.ok(*argv, "--yes", "--revoke", "member:crew/ben", **secret)
    nodes.start("n1")
    nodes.wait_for_quorum("n1")
    ana.ok("ls", "crew")
    assert ben.run("ls", "crew").error["code"] == "denied"


def test_a_login_survives_a_restore_with_a_new_ca(nodes: Nodes, tmp_path: Path) -> None:
    ana = nodes.person("ana")
    ana.environment.pop("TRIMARAN_CA")  # The home has its own copy.
    ana.ok("group", "create", "crew")
    ana.ok("stop")
    snapshot, folder = str(tmp_path / "night.snapshot"), nodes.folder("n1")
    secret = {"TRIMARAN_SNAPSHOT_PASSPHRASE": "a long passphrase"}
    nodes.ok("cluster", "snapshot", snapshot, "--with-keys", "--operator", str(folder), **secret)
    nodes.kill(*nodes.running)
    shutil.rmtree(folder)
    argv = ["tracker", "restore", snapshot, "--yes", "--data-dir", str(folder), "--http", nodes.url("n1")]
    argv += ["--raft", f"127.0.0.1:{nodes.port + 100}", "--new-ca"]
    nodes.ok(*argv, **secret)
    for directory in (nodes.data, ana.home):
        shutil.copy(folder / "ca.pem", directory)
    nodes.start("n1")
    nodes.wait_for_quorum("n1")
    ana.ok("group", "create", "other")


async def test_a_restore_checks_its_preconditions_again_after_the_confirmation(
    nodes: Nodes, tmp_path: Path
) -> None:
    snapshot, folder, target = tmp_path / "night.snapshot", nodes.folder("n1"), tmp_path / "new"
    nodes.ok("cluster", "snapshot", str(snapshot), "--operator", str(folder))
    nodes.kill(*nodes.running)
    with pytest.raises(NodeConflictError, match="has not lost its majority"):
        await new_cluster.recover(folder, {}, {}, lambda _: nodes.start("n2", "n3"))

    def occupy_target(_: object) -> None:
        shutil.copytree(folder, target)

    flags = {"node_id": "n1", "http": "localhost:1", "raft": "localhost:2"}
    with pytest.raises(ConfigError, match="already is a node's data folder"):
        await new_cluster.restore(snapshot, target, flags, {}, occupy_target, new_ca=True)
