"""Runs tracker nodes as child processes, for `tracker local`, the demo and embedded trackers.

Each node has its own data folder (`n1`, `n2`, ...) under a common root. The folders are created once and then
reused. A node that exits is not restarted; use `trimaran tracker run --data-dir DIR/n2` for that. Each child
exits when its standard input closes, so the children never outlive this process.

A child prints one line of JSON (`RunningNode`) when it serves, so an empty standard output
means that it has failed.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
from collections.abc import Callable, Mapping
from pathlib import Path

import orjson

from cluster.client.client import TrackerClient
from cluster.node.config import PREFIX, NodeConfig, load_config, parse_config
from cluster.node.data_folder import DataFolder
from cluster.node.errors import ConfigError, NodeConflictError, NodeError, StorageError
from cluster.node.init import create_cluster
from cluster.node.process import EXIT_CONFLICT, EXIT_STORAGE, RunningNode
from trimaran.key_directories import make_key_directory
from trimaran.system.child_processes import child_options, module_command
from trimaran.system.durable_files import write_durably
from trimaran.system.piped_child import PipedChild
from trimaran.tasks import cancel_and_wait

HOST = "127.0.0.1"
RAFT_PORT_OFFSET = 100
NODES_MAX = 9
READY_SECONDS = 30.0
STOP_SECONDS = 8.0
POLL_SECONDS = 0.05


def prepare(
    data_dir: Path,
    nodes: int,
    base_port: int,
    *,
    environment: Mapping[str, str] | None = None,
) -> list[NodeConfig]:
    """Return the configurations of the nodes in `data_dir`, creating their data folders on first use.

    Node i, counted from 0, serves HTTP on `base_port + i` and Raft on `base_port + 100 + i`. Raises
    `ConfigError` if existing folders do not match the arguments, and `NodeConflictError` if a new cluster's
    port is in use.
    """
    if not 1 <= nodes <= NODES_MAX:
        raise ConfigError(f"--nodes must be 1 to {NODES_MAX}, not {nodes}", field="nodes")
    if not 1 <= base_port <= 65_535 - RAFT_PORT_OFFSET - nodes:
        raise ConfigError(
            f"--base-port must keep all ports between 1 and 65535, not {base_port}", field="base_port"
        )
    root = data_dir.expanduser().absolute()
    folders = [DataFolder(root / f"n{number}") for number in range(1, nodes + 1)]
    if DataFolder(root / f"n{nodes + 1}").cluster.exists():
        raise ConfigError(
            f"{root} has a cluster of more than {nodes} nodes; start it with the same --nodes, or give another folder",
            field="nodes",
        )
    common = _common_settings(environment or {})
    if all(folder.cluster.exists() for folder in folders):
        return _load_existing(folders, base_port, common)
    return _create(root, folders, base_port, common)


def _common_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without per-node settings, such as the node id and addresses.

    Otherwise, an inherited TRIMARAN_HTTP would put all nodes on the same port.
    """
    return {
        name: value
        for name, value in environment.items()
        if not name.startswith(PREFIX)
        or name.startswith((PREFIX + "SERVICE_", PREFIX + "RAFT_SETTINGS_", PREFIX + "LOG_"))
    }


def _flags(number: int, base_port: int) -> dict[str, object]:
    return {
        "node_id": f"n{number}",
        "http": f"{HOST}:{base_port + number - 1}",
        "raft": f"{HOST}:{base_port + RAFT_PORT_OFFSET + number - 1}",
    }


def _create(
    root: Path, folders: list[DataFolder], base_port: int, environment: Mapping[str, str]
) -> list[NodeConfig]:
    if any(folder.cluster.exists() for folder in folders):
        raise ConfigError(
            f"{root} contains a cluster of fewer nodes; use its original --nodes, or another folder",
            field="nodes",
        )
    configs = [
        parse_config(folder.path, flags=_flags(number, base_port), environment=environment)
        for number, folder in enumerate(folders, start=1)
    ]
    _require_free_ports(configs)
    make_key_directory(root)
    create_cluster(configs)
    first = folders[0]
    write_durably(root / "ca.pem", first.ca.read_bytes())
    shutil.copytree(first.operator.parent, root / "operator", dirs_exist_ok=True)
    return configs


def _require_free_ports(configs: list[NodeConfig]) -> None:
    """Raise `NodeConflictError` if a port is in use. Runs first, because the ports are fixed at creation."""
    addresses = [address for config in configs for address in (config.http_listen, config.raft_listen)]
    for address in addresses:
        try:
            socket.create_server((address.host, address.port)).close()
        except OSError as error:
            raise NodeConflictError(
                f"cannot listen on {address}: {os.strerror(error.errno or 0)}",
                hint="Free the port, or choose other ports with --base-port. Nothing was created.",
            ) from error


def _load_existing(
    folders: list[DataFolder], base_port: int, environment: Mapping[str, str]
) -> list[NodeConfig]:
    configs = [load_config(folder.path, environment=environment) for folder in folders]
    for number, config in enumerate(configs, start=1):
        expected = parse_config(config.data_dir, flags=_flags(number, base_port))
        if (config.http, config.raft) != (expected.http, expected.raft):
            raise ConfigError(
                f"{config.data_dir} was created for {config.http} and Raft on {config.raft}; "
                "start it with the same --base-port, or give another folder",
                field="base_port",
            )
    return configs


def log_file(config: NodeConfig) -> Path:
    return config.data_dir / "tracker.log"


def _startup_failure(config: NodeConfig, code: int) -> NodeError:
    lines = log_file(config).read_text(errors="replace").splitlines()
    reason = f": {lines[-1]}" if lines else ""
    if code == EXIT_STORAGE:
        return StorageError(f"tracker {config.node_id} cannot start{reason}")
    if code == EXIT_CONFLICT:
        return NodeConflictError(
            f"tracker {config.node_id} cannot start{reason}",
            hint="Stop the other process, or create another cluster with another --data-dir and --base-port.",
        )
    return NodeError(f"tracker {config.node_id} exited with code {code} before it was ready{reason}")


class LocalCluster:
    """Starts, monitors and stops the child processes.

    Always call `stop` after `start`, even if `start` fails.

    `on_death(node_id, exit_code)` is called when a node exits unexpectedly.
    """

    def __init__(
        self, configs: list[NodeConfig], on_death: Callable[[str, int], None] = lambda node_id, code: None
    ) -> None:
        self._configs = configs
        self._on_death = on_death
        self._processes: dict[str, PipedChild] = {}
        self._watchers: list[asyncio.Task[None]] = []
        self._is_stopping = False
        self.nodes: list[RunningNode] = []

    @property
    def ca(self) -> Path:
        """The path of the CA certificate in the parent of the data folders."""
        return self._configs[0].data_dir.parent / "ca.pem"

    async def start(self, *, needs_quorum: Callable[[], bool] = lambda: True) -> None:
        """Start all nodes and wait until they serve. Raises `NodeError`.

        Also wait until they have a leader, for as long as `needs_quorum` returns True. One node of a larger cluster
        needs none, because the other nodes may be offline.
        """
        try:
            async with asyncio.timeout(READY_SECONDS):
                self.nodes = list(await asyncio.gather(*(self._start(config) for config in self._configs)))
                for config, node in zip(self._configs, self.nodes, strict=True):
                    await self._wait_until_ready(config, node, needs_quorum)
        except TimeoutError:
            raise NodeError(
                f"the trackers did not become ready within {READY_SECONDS:g} s; see {log_file(self._configs[0])} "
                "and the logs of the other nodes"
            ) from None

    async def _start(self, config: NodeConfig) -> RunningNode:
        with log_file(config).open("ab") as log:
            process = PipedChild.start(
                module_command("cluster.node.node", str(config.data_dir)),
                log,
                child_options({**_common_settings(os.environ), "PYTHONUNBUFFERED": "1"}),
            )
        self._processes[config.node_id] = process
        line = await process.first_line()
        if not line:
            raise _startup_failure(config, await process.wait())
        self._watchers.append(asyncio.create_task(self._watch(config.node_id, process)))
        return RunningNode(**orjson.loads(line))

    async def _watch(self, node_id: str, process: PipedChild) -> None:
        code = await process.wait()
        if not self._is_stopping:
            self._on_death(node_id, code)

    async def _wait_until_ready(
        self, config: NodeConfig, node: RunningNode, needs_quorum: Callable[[], bool]
    ) -> None:
        # Use loopback for an embedded tracker, which must also start without a network.
        is_embedded = config.folder.owner.exists()
        url = f"https://{HOST}:{config.http_listen.port}" if is_embedded else node.http
        async with TrackerClient([url], ca=self.ca) as client:
            while needs_quorum():
                status = await client.probe(url, 2.0)
                if status and status.ready:
                    return
                process = self._processes[node.id]
                if process.exit_code is not None:
                    raise NodeError(
                        f"tracker {node.id} exited with code {process.exit_code} before it was ready"
                    )
                await asyncio.sleep(POLL_SECONDS)

    async def wait(self) -> None:
        await asyncio.gather(*self._watchers)

    async def stop(self) -> None:
        """Stop the nodes one at a time in reverse order: ask each first, and kill it after `STOP_SECONDS`."""
        self._is_stopping = True
        for process in reversed(list(self._processes.values())):
            if process.exit_code is None:
                process.request_stop()
                try:
                    async with asyncio.timeout(STOP_SECONDS):
                        await process.wait()
                except TimeoutError:
                    process.kill()
                    await process.wait()
        await cancel_and_wait(*self._watchers)
