"""The `tracker` commands, which create and run the nodes of a cluster.

These commands work on a node's data folder, without the user's daemon. `record_data_folder` notes that folder in the
home, where operator commands later find the cluster's addresses and the operator's certificate.
"""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from cluster.node.config import load_config
from cluster.node.data_folder import ClusterIdentity, DataFolder
from cluster.node.init import init_first, init_join
from cluster.node.local_cluster import LocalCluster, prepare
from cluster.node.node import run_node
from cluster.node.process import RunningNode
from trimaran.errors import ConflictError, UnavailableError, usage_error
from trimaran.hints import command_line, option_words, shell_line
from trimaran.home import expand_path, lock_holder, record_data_folder, recorded_data_folder
from trimaran.pasted_links import find_link
from trimaran.system.features import require_feature
from trimaran.text_files import NotTextError, read_text_file
from trimaran_cli.commands.common.arguments import DataDir, HostPort, NodeHttp, NodeRaft
from trimaran_cli.commands.common.stdin_lines import stdin_lines
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import given_flags
from trimaran_cli.output import Output

from .tracker_doctor import doctor
from .tracker_rejoin import rejoin
from .tracker_restore import restore

app = App(name="tracker", help="Create a cluster of trackers, and run its nodes.")

HttpListen = Annotated[
    HostPort, Parameter(help="Listen for HTTP on this address, if it differs from --http.")
]
ExtraNames = Annotated[
    str,
    Parameter(metavar="HOST,HOST", help="Additional host names of this node, like that of a load balancer."),
]
RaftListen = Annotated[
    HostPort, Parameter(help="Listen for Raft on this address, if it differs from --raft.")
]


@app.command
async def local(
    *,
    data_dir: Annotated[str, Parameter(metavar="DIR")],
    nodes: int = 3,
    base_port: int = 7000,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Run a whole cluster on this machine until Ctrl-C, with one process for each node.

    A node that dies is not restarted, so you can watch the others fail over. Run the same command again to start
    the nodes that are down.

    For example:

        trimaran tracker local --data-dir trackers

    Args:
        data_dir: The directory for all nodes. An existing cluster in it is restarted.
        nodes: The number of nodes (3).
        base_port: The first node's HTTP port (7000). Raft ports are 100 higher.
    """
    out = common.output
    folder = expand_path(data_dir)

    def report_death(node_id: str, exit_code: int) -> None:
        reason = signal.Signals(-exit_code).name if exit_code < 0 else f"exit code {exit_code}"
        command = command_line("tracker local", data_dir=folder)
        out.note(f"The node {node_id} died ({reason}). To start it again: {command}")

    running, stopped = [], []
    for config in prepare(folder, nodes, base_port, environment=os.environ):
        if process := lock_holder(config.data_dir):
            running.append(
                RunningNode(config.node_id, config.http, str(config.raft), process.pid, str(config.data_dir))
            )
        else:
            stopped.append(config)
    if not stopped:
        raise ConflictError(
            f"All nodes in {folder} are already running. Nothing was done.",
            code="conflict",
            hint=f"To see them: {command_line('cluster status')}",
        )
    cluster = LocalCluster(stopped, report_death)
    try:
        await cluster.start()
        record_data_folder(common.home_folder, folder)
        all_nodes = sorted(running + cluster.nodes, key=lambda node: node.id)
        out.result(
            {"nodes": all_nodes, "ca": str(cluster.ca)},
            lambda: _print_cluster(out, cluster, all_nodes),
        )
        await cluster.wait()
    except asyncio.CancelledError:  # Ctrl-C is the normal way to stop.
        return
    finally:
        await cluster.stop()
    raise UnavailableError(
        "Every node that this command started has died.",
        code="all-dead",
        hint="Run the same command again: every change that the cluster acknowledged is kept.",
    )


@app.command
async def init(
    *,
    data_dir: DataDir,
    node_id: str = "",
    http: NodeHttp = "",
    raft: NodeRaft = "",
    join: Annotated[str, Parameter(metavar="FILE", allow_leading_hyphen=True)] = "",
    http_listen: HttpListen = "",
    raft_listen: RaftListen = "",
    name: ExtraNames = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Create a node's data directory, for the first node of a new cluster or, with --join, for an additional node.

    The directory holds the cluster's CA key, so protect it. Start the node with `trimaran tracker run`.

    For example:

        trimaran tracker init --data-dir /var/lib/trimaran --node-id n1 --http host1:7000 --raft host1:7100

    Args:
        node_id: The node's id, like n1. An invite may name it.
        join: Join a cluster with this tracker invite, or the one in this file; - is stdin.
    """
    require_feature("servers")
    flags = given_flags(
        node_id=node_id,
        http=http,
        raft=raft,
        http_listen=http_listen,
        raft_listen=raft_listen,
        name=name,
    )
    folder = expand_path(data_dir)
    if join:
        config = await init_join(_read_invite(join), folder, flags, os.environ)
    else:
        config = init_first(folder, flags, os.environ)
    # Keep the remembered directory when joining, because it may hold the operator's certificate.
    if not join or recorded_data_folder(common.home_folder) is None:
        record_data_folder(common.home_folder, folder)
    out = common.output
    out.result(
        {
            "id": config.node_id,
            "http": config.http,
            "raft": str(config.raft),
            "data_dir": str(config.data_dir),
            "cluster_id": ClusterIdentity.load(config.folder).cluster_id,
            "ca": str(config.folder.ca),
        },
        f"The node {config.node_id} was created in {config.data_dir}.",
    )
    if not join:
        out.note(f"Users need the certificate of the cluster's CA: {config.folder.ca}")
    out.note(f"To start the node: {command_line('tracker run', data_dir=config.data_dir)}")


@app.command
def run(
    *,
    data_dir: DataDir,
    http: NodeHttp = "",
    raft: NodeRaft = "",
    http_listen: HttpListen = "",
    raft_listen: RaftListen = "",
    name: ExtraNames = "",
    peers: Annotated[str, Parameter(metavar="NODE=HOST:PORT,...")] = "",
    log_level: str = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Run a node until Ctrl-C or SIGTERM. It prints one line when it is ready.

    A leader transfers its leadership before it stops. This command never creates a cluster: it fails if the data
    directory is empty.

    For example:

        trimaran tracker run --data-dir /var/lib/trimaran

    Args:
        peers: New --raft addresses of other nodes, if all have moved and cannot find each other.
        log_level: debug, info (default), warning or error.
    """
    require_feature("servers")
    flags = given_flags(
        http=http,
        raft=raft,
        http_listen=http_listen,
        raft_listen=raft_listen,
        name=name,
        peers=peers,
        log_level=log_level,
    )
    folder = expand_path(data_dir)
    ClusterIdentity.load(DataFolder(folder))  # Report an empty directory, instead of its missing settings.
    config = load_config(folder, flags=flags, environment=os.environ)

    def report_ready(node: RunningNode) -> None:
        common.output.result(node, f"The node {node.id} serves {node.http} (process {node.pid}).")

    run_node(config, report_ready)


app.command(doctor)
app.command(restore)
app.command(rejoin)


def _print_cluster(out: Output, cluster: LocalCluster, all_nodes: list[RunningNode]) -> None:
    out.table(
        ("NODE", "HTTP", "RAFT", "PROCESS"),
        [(node.id, node.http, node.raft, node.pid) for node in all_nodes],
        empty="The cluster has no nodes.",
    )
    trackers = ",".join(node.http for node in all_nodes)
    options = option_words(trackers=trackers, ca=cluster.ca)
    started = ", ".join(node.id for node in cluster.nodes)
    out.lines(
        f"Ready. Options for peers: {shell_line(*options)}",
        f"To stop {started}, end this process ({os.getpid()}).",
    )


def _read_invite(file: str) -> str:
    """Return the text with the invite, from stdin or from a file with the output of `invite create`. `file` may be that text."""
    if file == "-":
        return "\n".join(stdin_lines())
    if find_link(file).scheme.startswith("trimaran-") or file.startswith("https://"):
        return file
    try:
        return read_text_file(Path(file).expanduser())
    except (OSError, NotTextError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise usage_error(
            f"The invite {file} cannot be read: {reason}.",
            f"Create one on the first node: {command_line('invite create', tracker=True)} > FILE",
        ) from error
