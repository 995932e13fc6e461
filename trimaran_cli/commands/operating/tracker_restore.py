from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from cluster.node.config import parse_config
from cluster.node.data_folder import DataFolder
from cluster.node.recovery import new_cluster
from cluster.node.recovery.saved_snapshots import PASSPHRASE_VARIABLE, find_snapshot
from cluster.node.recovery.saved_state import SavedState
from peer.home.home import last_signed_in_user
from state_machine.restored_access import list_access, revoke_access
from state_machine.schema.timestamps import rfc3339
from trimaran.daemon.connection import ask_to_exit
from trimaran.daemon.lifecycle import has_daemon, stop_daemon
from trimaran.errors import usage_error
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.home import expand_path, has_tracker, record_data_folder, saved_ca_path, tracker_folder
from trimaran.system.durable_files import write_durably
from trimaran.system.ownership import reject_foreign_owner
from trimaran.wall_clock import unix_ms
from trimaran_cli.commands.common.arguments import DataDir, NodeHttp, NodeRaft, Yes
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import given_flags
from trimaran_cli.output import Output


async def restore(
    source: Annotated[str, Parameter(name="DIR|SNAPSHOT")] = "",
    /,
    *,
    data_dir: DataDir = "",
    node_id: str = "",
    http: NodeHttp = "",
    raft: NodeRaft = "",
    ca_key: Annotated[str, Parameter(metavar="FILE")] = "",
    new_ca: bool = False,
    revoke: Annotated[tuple[str, ...], Parameter(metavar="ENTRY")] = (),
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Create a new single-node cluster from a surviving node or a snapshot, after a majority of the nodes is lost.

    Never use it while the other nodes are only offline: when they return there are two clusters. Users, groups and
    logins are preserved, and the old nodes cannot rejoin. The command can be repeated after an interruption. A home's daemon
    is restarted.

    A node's data directory is restored in place, unless a majority of its cluster still works. If several nodes
    survive, compare them with `trimaran tracker doctor DIR`, and pick the highest term, then the highest entry.

    A snapshot is restored into the new directory `--data-dir`. Given a directory of snapshots, the newest is used. The CA
    key comes from `--ca-key`, or from the snapshot, decrypted with TRIMARAN_SNAPSHOT_PASSPHRASE.

    Members, devices and keys that were removed after the state was saved would regain access as soon as the node starts.
    The command therefore lists everything that has access, and asks. Pass each removed entry to `--revoke`. Without a
    terminal, it only prints the list unless you add `--yes`.

    For example:

        trimaran tracker restore /var/lib/trimaran --revoke member:crew/ben
        trimaran tracker restore backups --data-dir /var/lib/trimaran --http host1:7000 --raft host1:7100

    Args:
        source: A stopped node's data directory (by default this home's tracker), a snapshot, or a directory of snapshots.
        node_id: For a snapshot: the id of the new node (n1).
        ca_key: For a snapshot without keys: a copy of the old cluster's ca/ca.key.
        new_ca: For a snapshot: create a new CA, because the old key is lost or stolen.
        revoke: Do not restore this entry of the access list. May be repeated.
    """
    home, out = common.home_folder, common.output
    # `--quiet` must not hide a list that the operator has to confirm.
    review = partial(_review_access, out if yes else Output(), revoke, yes=yes)
    # The source defaults to this home's tracker. `--data-dir` implies a snapshot, which has no default.
    if not source and (data_dir or not has_tracker(home)):
        raise usage_error("Name a stopped node's data directory, or a snapshot.", "Nothing was done.")
    # `path` is what is restored, and `target` the new node's directory. For a node they must be the same.
    path = expand_path(source or tracker_folder(home))
    target = expand_path(data_dir) if data_dir else path
    for given in filter(None, (source, ca_key)):
        reject_foreign_owner(Path(given))
    is_home_tracker = target.resolve() == tracker_folder(home).resolve()
    DataFolder(path).require_access()
    flags = given_flags(http=http, raft=raft)
    if is_home_tracker:
        await asyncio.to_thread(ask_to_exit, home, if_idle=True)  # The daemon's process may be lingering.
    is_running = is_home_tracker and has_daemon(home)
    pause = _without_daemon(common) if is_running else nullcontext()
    if DataFolder(path).cluster.exists():
        if node_id or ca_key or new_ca or target.resolve() != path.resolve():
            raise usage_error(
                f"{path} is a node's data directory, which is restored in place. Nothing was done.",
                "--data-dir, --node-id, --ca-key and --new-ca apply only to a snapshot.",
            )
        confirm("The other nodes will never be able to rejoin. Create a new cluster from this one?", yes=yes)
        async with pause:
            cluster = await new_cluster.recover(path, flags, os.environ, review)
    elif data_dir:
        if is_home_tracker:
            flags |= _embedded_tracker_flags(home, flags)
        async with pause:
            cluster = await new_cluster.restore(
                find_snapshot(path),
                target,
                flags | {"node_id": node_id or "n1"},
                os.environ,
                review,
                ca_key=Path(ca_key).expanduser() if ca_key else None,
                passphrase=os.environ.get(PASSPHRASE_VARIABLE, ""),
                new_ca=new_ca,
            )
            if is_home_tracker and new_ca:
                write_durably(saved_ca_path(home), cluster.config.folder.ca.read_bytes())
    else:
        raise usage_error(
            f"{path} is not a node's data directory.",
            "To restore a snapshot, name a new directory with --data-dir.",
        )

    config, state = cluster.config, cluster.state
    record_data_folder(home, config.data_dir)  # Later operator commands then default to this directory.
    lost_since = rfc3339(state.changed_at_ms) if state.changed_at_ms else None
    out.result(
        state.summary()
        | {
            "id": config.node_id,
            "data_dir": str(config.data_dir),
            "cluster_id": cluster.cluster_id,
            "old_cluster_id": state.cluster_id,
            "lost_since": lost_since,
        },
        f"The node {config.node_id} in {config.data_dir} is now a new cluster.",
    )
    out.note(
        f"Changes made after {format_time(lost_since) if lost_since else 'this node last ran'} are lost."
    )
    if state.damage:
        out.note(f"Entries that could not be read or applied are lost too. {state.damage}")
    if new_ca:
        out.note(
            f"Each user must copy {config.folder.ca} into their home, restart their daemon, and log in if asked."
        )
    else:
        out.note(
            f"If an old tracker's disk was lost or stolen, run this once the node has started: {command_line('cluster rotate-ca', stolen=True)}"
        )
    start = (
        command_line("start") if is_home_tracker else command_line("tracker run", data_dir=config.data_dir)
    )
    out.note(
        "The node is running." if is_running else f"To start the node: {start}",
        f"Then add more nodes: {command_line('invite create', tracker=True)}",
    )


@asynccontextmanager
async def _without_daemon(common: CommonOptions) -> AsyncIterator[None]:
    """Stop the home's daemon and its tracker for the duration of the block."""
    await asyncio.to_thread(stop_daemon, common.home_folder)
    try:
        yield
    finally:
        await asyncio.to_thread(common.client.start)


def _embedded_tracker_flags(home: Path, flags: Mapping[str, Any]) -> dict[str, str]:
    """Return the listening addresses for a home's tracker, which its daemon reaches on loopback. Raises `UsageError`."""
    if last_signed_in_user(home) is None:
        raise usage_error(
            "This home has never logged in, so its daemon cannot run the tracker. Nothing was done.",
            f"Choose a --data-dir outside the home, and start it with `{command_line('tracker run', data_dir='DIR')}`.",
        )
    config = parse_config(tracker_folder(home), flags={**flags, "node_id": "n1"}, environment=os.environ)
    return {"http_listen": f"0.0.0.0:{config.http_listen.port}", "raft_listen": f"0.0.0.0:{config.raft.port}"}


def _review_access(out: Output, revoked: Sequence[str], saved: SavedState, *, yes: bool) -> None:
    """Revoke entries of the saved state, and have the operator confirm the others. Raises `UsageError`."""
    state = saved.machine.state
    if unknown := sorted(set(revoked).difference(list_access(state))):
        raise usage_error(
            f"The saved state has no entry {', '.join(unknown)}. Nothing was done.",
            "To list the entries, run the command without --revoke and --yes. "
            "A group's owner can be revoked only as user:NAME.",
        )
    revoke_access(state, revoked, unix_ms())
    if not (remaining := list_access(state)):
        return
    saved_at = format_time(rfc3339(saved.changed_at_ms)) if saved.changed_at_ms else "the state was saved"
    out.note(f"These get access when the node starts, even if they were removed after {saved_at}:")
    for name in remaining:
        out.note(f"  {name}")
    hint = "Pass each entry that must not have access to --revoke."
    if not yes and not sys.stdin.isatty():
        raise usage_error(
            "The access list needs your confirmation. Nothing was done.", f"{hint} Then add --yes."
        )
    confirm(f"{hint} Restore the access of all entries above?", yes=yes)
