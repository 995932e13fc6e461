"""Creation and reuse of the data folders of `tracker local`."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from cluster.node.data_folder import ClusterIdentity
from cluster.node.errors import ConfigError, NodeConflictError
from cluster.node.local_cluster import LocalCluster, prepare
from cluster.node.process import lock_folder
from testkit.network.ports import free_base_port


@pytest.fixture(scope="module")
def port() -> int:
    return free_base_port(3)


def test_ports_are_derived_from_the_base_port(tmp_path: Path, port: int) -> None:
    configs = prepare(tmp_path, 3, port)
    assert [config.http for config in configs] == [f"https://127.0.0.1:{port + i}" for i in range(3)]
    assert [str(config.raft) for config in configs] == [f"127.0.0.1:{port + 100 + i}" for i in range(3)]
    facts = [ClusterIdentity.load(config.folder) for config in configs]
    assert facts[0] == facts[1] == facts[2]
    assert [node.node_id for node in facts[0].members] == ["n1", "n2", "n3"]
    assert (tmp_path / "ca.pem").read_bytes() == configs[2].folder.ca.read_bytes()
    assert (tmp_path / "operator" / "operator.key").stat().st_mode & 0o777 == 0o600


def test_existing_folders_are_reused(tmp_path: Path, port: int) -> None:
    first = prepare(tmp_path, 3, port)
    assert prepare(tmp_path, 3, port) == first


def test_per_node_settings_in_the_environment_are_ignored(tmp_path: Path, port: int) -> None:
    environment = {"TRIMARAN_HTTP": "elsewhere:1", "TRIMARAN_SERVICE_LEASE_SECONDS": "40"}
    for _ in range(2):
        configs = prepare(tmp_path, 3, port, environment=environment)
        assert [config.http for config in configs] == [f"https://127.0.0.1:{port + i}" for i in range(3)]
        assert configs[0].service["lease_seconds"] == 40.0


@pytest.mark.parametrize(
    ("nodes", "away", "words"),
    [(3, 1000, "base-port"), (5, 0, "fewer nodes")],
)
def test_mismatched_cluster_in_the_folder_is_rejected(
    tmp_path: Path, port: int, nodes: int, away: int, words: str
) -> None:
    prepare(tmp_path, 3, port)
    with pytest.raises(ConfigError, match=words):
        prepare(tmp_path, nodes, port + away)


@pytest.mark.parametrize(("nodes", "base_port"), [(0, 7000), (10, 7000), (3, 0), (3, 65_500)])
def test_invalid_node_count_or_base_port_is_rejected(tmp_path: Path, nodes: int, base_port: int) -> None:
    with pytest.raises(ConfigError):
        prepare(tmp_path, nodes, base_port)


def test_nothing_is_created_if_a_port_is_in_use(tmp_path: Path, port: int) -> None:
    for taken in (port + 1, port + 100):  # An HTTP port and a Raft port.
        with (
            socket.create_server(("127.0.0.1", taken)),
            pytest.raises(NodeConflictError, match=str(taken)) as caught,
        ):
            prepare(tmp_path / "new", 3, port)
        assert "--base-port" in caught.value.hint
        assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("away", [0, 100])
async def test_port_taken_after_creation_is_a_conflict(tmp_path: Path, port: int, away: int) -> None:
    cluster = LocalCluster(prepare(tmp_path, 1, port))
    with socket.create_server(("127.0.0.1", port + away)):
        try:
            with pytest.raises(NodeConflictError, match=r"n1.*in use") as caught:
                await cluster.start()
            assert "--http" not in f"{caught.value}{caught.value.hint}"
        finally:
            await cluster.stop()


async def test_a_folder_in_use_is_a_conflict(tmp_path: Path, port: int) -> None:
    configs = prepare(tmp_path, 1, port)
    with lock_folder(configs[0].folder):
        second = LocalCluster(configs)
        try:
            with pytest.raises(NodeConflictError, match="already runs"):
                await second.start()
        finally:
            await second.stop()


def test_an_existing_cluster_is_not_started_with_fewer_nodes(tmp_path: Path, port: int) -> None:
    prepare(tmp_path, 3, port)
    with pytest.raises(ConfigError) as rejected:
        prepare(tmp_path, 1, port)
    assert rejected.value.field == "nodes"
