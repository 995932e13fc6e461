"""`trimaran tracker inspect`, `recover` and `restore`: the state in a stopped node's folder, and new clusters with it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from cluster.node.data_folder import DataFolder
from cluster.node.recovery.new_cluster import NewCluster
from cluster.node.recovery.new_cluster import recover as recover_node
from cluster.node.recovery.new_cluster import restore as restore_snapshot
from cluster.node.recovery.saved_snapshots import find_snapshot
from cluster.node.recovery.saved_state import read_node
from peer.background.tracker import note_folder
from state_machine.timestamps import rfc3339
from trimaran.connection import has_background_peer
from trimaran.errors import ConflictError, usage_error
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.home import tracker_folder
from trimaran_cli.commands.arguments import DataDir, NodeHttp, NodeRaft, Yes
from trimaran_cli.commands.questions import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import given_flags, given_or_own_node_folder
from trimaran_cli.output import Output

from .snapshots import PASSPHRASE
from .states import print_state, state_document


def inspect(
    folder: Annotated[str, Parameter(metavar="DIR", help="The data folder of a node that does not run.")],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Show how far the data in a stopped node's folder goes, and whether it is damaged. Changes nothing.

    Of several nodes, the one with the highest last term has the most, and among equal terms the one with the highest last
    entry.
    """
    state = read_node(Path(folder))
    out = Output.of(common)

    def print_content() -> None:
        out.lines(f"Log:      up to entry {state.last_index} of term {state.last_term}")
        changed = format_time(rfc3339(state.changed_at_ms)) if state.changed_at_ms else "not known"
        out.lines(f"Changed:  {changed}")
        print_state(out, state)
        out.lines(
            f"Nodes:    {', '.join(member.node_id for member in state.members)}",
            f"Damage:   {state.damage or 'none'}",
        )

    out.answer(
        {
            "last_term": state.last_term,
            "last_index": state.last_index,
            "changed_at_ms": state.changed_at_ms,
            "nodes": [member.node_id for member in state.members],
            "damage": state.damage,
        }
        | state_document(state),
        print_content,
    )


async def recover(
    *,
    data_dir: DataDir = "",
    http: NodeHttp = "",
    raft: NodeRaft = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Begin a new cluster with the data of one node, after a majority of the nodes was lost for good.

    Never use it while the others are only off or asleep. When they wake there are two clusters, and what only they know
    is missing in the new one.

    Stop the node first. If several are left, recover the one with the most data: `trimaran tracker inspect DIR`. Users, groups
    and sign-ins stay, and peers go on by themselves. The other nodes of the old cluster cannot return; invite new ones.

    Without `--data-dir`, it takes the tracker that `trimaran start` or `join` made in this home.

    The command refuses while a majority of the old nodes can still work. It can be repeated after an interruption.
    """
    home = common.home_folder
    folder = given_or_own_node_folder(common, data_dir)
    if not DataFolder(folder).cluster.exists():
        raise usage_error(f"{folder} is not a node's data folder.", "Check --data-dir.")
    if _is_of_home(common, folder) and has_background_peer(home):
        raise ConflictError(
            "The tracker of this home runs. Nothing was done.",
            code="conflict",
            hint=f"Stop it, and then repeat this command. To stop it: {command_line('stop')}",
        )
    confirm("The other nodes can never return. Begin a new cluster with this one?", yes=yes)
    _report(common, await recover_node(folder, given_flags(http=http, raft=raft), os.environ))


async def restore(
    file: Annotated[str, Parameter(help="A saved snapshot, or a folder: its newest one.")],
    /,
    *,
    data_dir: DataDir,
    node_id: Annotated[str, Parameter(help="The id of the first node, like n1.")] = "n1",
    http: NodeHttp = "",
    raft: NodeRaft = "",
    ca_key: Annotated[
        str,
        Parameter(metavar="FILE", help="A copy of the old cluster's ca/ca.key, if the snapshot has no keys."),
    ] = "",
    new_ca: Annotated[bool, Parameter(help="Make a new CA, because the old one's key is lost.")] = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Begin a new cluster with a saved snapshot, in a new folder.

    Users, groups and sign-ins are as they were when the snapshot was saved. With the CA's key, users need to change nothing, if
    the new nodes have the old addresses. The key comes from the snapshot, opened with the passphrase in
    TRIMARAN_SNAPSHOT_PASSPHRASE, or from `--ca-key`.
    """
    cluster = await restore_snapshot(
        find_snapshot(Path(file).expanduser()),
        Path(data_dir).expanduser().absolute(),
        given_flags(node_id=node_id, http=http, raft=raft),
        os.environ,
        ca_key=Path(ca_key).expanduser() if ca_key else None,
        passphrase=os.environ.get(PASSPHRASE, ""),
        new_ca=new_ca,
    )
    _report(common, cluster)
    if new_ca:
        Output.of(common).note(
            f"Each user must copy {cluster.config.folder.ca} into their home, and restart their peer."
        )


def _is_of_home(common: CommonOptions, data_dir: Path) -> bool:
    return data_dir.resolve() == tracker_folder(common.home_folder).resolve()


def _report(common: CommonOptions, cluster: NewCluster) -> None:
    config, state = cluster.config, cluster.state
    note_folder(common.home_folder, config.data_dir)
    out = Output.of(common)
    out.answer(
        state_document(state)
        | {
            "id": config.node_id,
            "data_dir": str(config.data_dir),
            "cluster_id": cluster.cluster_id,
            "old_cluster_id": state.cluster_id,
            "lost_since": rfc3339(state.changed_at_ms) if state.changed_at_ms else None,
            "damage": state.damage,
        },
        f"The node {config.node_id} in {config.data_dir} is a new cluster.",
    )
    since = format_time(rfc3339(state.changed_at_ms)) if state.changed_at_ms else "this node last ran"
    out.note(f"What was changed after {since} is lost.")
    if state.damage:
        out.note(f"What could not be read or applied is lost too. {state.damage}")
    if _is_of_home(common, config.data_dir):
        out.note(f"To start it: {command_line('start')}")
        out.note(f"Then add trackers with: {command_line('invite', tracker=True)}")
        return
    out.note(f"To start the node: {command_line('tracker run', data_dir=config.data_dir)}")
    out.note(f"Then add nodes with: {command_line('tracker invite', 'NODE', raft='HOST:PORT')}")
