"""CA rotation while the cluster is in use. Afterwards the old key cannot impersonate a tracker."""

from __future__ import annotations

import asyncio
import os
import shutil
import ssl
from pathlib import Path

import pytest
from nodes import IDS, three_nodes
from rig import PASSWORD, Person, wait_for

from cluster.client.client import TrackerClient
from cluster.client.errors import Unavailable

pytestmark = pytest.mark.slow


def test_peers_keep_working_through_an_interrupted_and_a_second_rotation(tmp_path: Path) -> None:
    with three_nodes(tmp_path / "trackers") as nodes:
        operator = ("--operator", str(nodes.folder("n1")))
        first_ca = (nodes.data / "ca.pem").read_text()
        ana = nodes.person("ana")
        ana.environment.pop("TRIMARAN_CA")  # The home has its own copy.
        (tmp_path / "film").write_bytes(os.urandom(300_000))
        ana.start_peer()
        try:
            ana.ok("share", str(tmp_path / "film"), "--group", "crew")
            (nodes.folder("n3") / "ca/ca.key").unlink()
            (nodes.folder("n3") / "ca/ca.key").mkdir()  # This prevents n3 from writing the new key.
            assert nodes.run("cluster", "rotate-ca", *operator).code == 7
            begun = (nodes.folder("n1") / "ca/ca.key").read_text()
            assert (nodes.folder("n1") / "ca.pem").read_text() == first_ca, "n3 would be rejected"
            (nodes.folder("n3") / "ca/ca.key").rmdir()
            nodes.ok("cluster", "rotate-ca", *operator)
            (key,) = {(nodes.folder(node_id) / "ca/ca.key").read_text() for node_id in IDS}
            assert key != begun, "a node that was lost meanwhile could have that key"
            nodes.ok("cluster", "rotate-ca", *operator)
            nodes.kill(*IDS)
            nodes.start(*IDS)
            nodes.wait_for_quorum(*IDS)
            newest = (nodes.folder("n2") / "ca.pem").read_text()
            assert newest != first_ca

            # A new peer knows only the newest CA. It gets the file from a peer that the first CA certified.
            laptop = Person(
                nodes.options | {"TRIMARAN_CA": str(nodes.folder("n2") / "ca.pem")},
                tmp_path / "laptop",
                "ana",
            )
            laptop.ok("login", "ana")
            laptop.ok("get", "crew/film", "-o", str(tmp_path / "copy"))
            ana.stop_peer()
            ana.start_peer()
            wait_for(lambda: (ana.home / "ca.pem").read_text() == newest, "the home has the new CA")
        finally:
            ana.stop_peer()
        # The first operator is still valid, and a snapshot restores the new CA.
        snapshot, secret = str(tmp_path / "saved"), {"TRIMARAN_SNAPSHOT_PASSPHRASE": PASSWORD}
        nodes.ok("cluster", "snapshot", snapshot, "--with-keys", *operator, **secret)
        nodes.kill(*IDS)
        shutil.rmtree(nodes.folder("n1"))
        addresses = ("--http", nodes.url("n1"), "--raft", f"127.0.0.1:{nodes.port + 100}")
        nodes.ok(
            "tracker",
            "restore",
            "--yes",
            snapshot,
            "--node-id",
            "n1",
            *addresses,
            "--data-dir",
            operator[1],
            **secret,
        )
        nodes.start("n1")
        (ana.home / "ca.pem").write_text(first_ca)  # This simulates a device that was offline throughout.
        assert [file["name"] for file in ana.ok("ls", "crew")] == ["film"]


async def test_a_running_client_rejects_a_tracker_with_the_old_key(tmp_path: Path) -> None:
    with three_nodes(tmp_path / "trackers") as nodes:
        operator = ("--operator", str(nodes.folder("n1")))
        nodes.kill("n3")
        nodes.ok("cluster", "remove", "n3", *operator)
        ca = Path(shutil.copy(nodes.data / "ca.pem", tmp_path))
        async with (
            TrackerClient([nodes.url("n1")], ca=ca) as updated,
            TrackerClient([nodes.url("n1")], ca=ca) as outdated,
        ):
            nodes.ok("cluster", "rotate-ca", *operator)
            await updated.status()
            nodes.kill("n1", "n2")
            nodes.start("n3")  # An attacker runs the node from its stolen disk.
            assert (await outdated.status(at=nodes.url("n3"))).node == "n3"
            with pytest.raises(Unavailable, match="certificate"):
                await updated.status(at=nodes.url("n3"))


@pytest.mark.long
async def test_the_rotation_sends_nothing_to_an_impostor(tmp_path: Path) -> None:
    received: list[bytes] = []

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.append(await reader.read(100))
        writer.close()

    with three_nodes(tmp_path / "trackers") as nodes:
        operator = ("--operator", str(nodes.folder("n1")))
        nodes.kill("n3")
        nodes.ok("cluster", "remove", "n3", *operator)
        stolen = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        stolen.load_cert_chain(nodes.folder("n3") / "tls/node.pem", nodes.folder("n3") / "tls/node.key")
        async with await asyncio.start_server(record, "127.0.0.1", nodes.port + 2, ssl=stolen):
            trackers = ",".join(map(nodes.url, ("n3", "n2", "n1")))
            await asyncio.to_thread(nodes.ok, "cluster", "rotate-ca", *operator, TRIMARAN_TRACKERS=trackers)
        assert not any(received)


def test_a_node_whose_folder_is_older_than_the_rotation_is_not_ready(tmp_path: Path) -> None:
    with three_nodes(tmp_path / "trackers") as nodes:
        nodes.kill("n3")
        shutil.copytree(nodes.folder("n3"), tmp_path / "copy")
        nodes.start("n3")
        nodes.wait_for_quorum(*IDS)
        nodes.ok("cluster", "rotate-ca", "--operator", str(nodes.folder("n1")))
        nodes.kill("n3")
        shutil.rmtree(nodes.folder("n3"))
        (tmp_path / "copy").rename(nodes.folder("n3"))
        nodes.start("n3")

        def check_of_nodes() -> dict[str, str]:
            folder = str(nodes.folder("n3"))
            done = nodes.run(
                "tracker",
                "doctor",
                folder,
                TRIMARAN_TRACKERS=nodes.url("n3"),
                TRIMARAN_CA=f"{folder}/ca.pem",
            )
            return next(check for check in done.json["checks"] if check["name"] == "nodes")

        wait_for(lambda: "former CA" in check_of_nodes()["detail"], "n3 knows that its CA was replaced")
        found = check_of_nodes()
        assert (found["state"], found["detail"].count("former CA")) == ("broken", 1)
