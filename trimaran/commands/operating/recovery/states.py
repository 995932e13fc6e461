"""What a saved state holds, for people and with `--json`. The other modules of this folder print it."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from state_machine.timestamps import rfc3339
from trimaran.output import Output

if TYPE_CHECKING:
    from cluster.api.snapshot_file import SnapshotDescription
    from cluster.node.recovery.saved_state import SavedState


def format_time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC" if at_ms else "not known"


def state_document(state: SavedState) -> dict[str, object]:
    from state_machine.queries import counts

    rows = counts(state.machine.state)
    return {
        "cluster_id": state.cluster_id,
        "revision": state.machine.revision,
        "log_level": state.machine.log_level,
        "users": rows["users"],
        "groups": rows["groups"],
        "files": rows["files"],
    }


def snapshot_document(path: Path, about: SnapshotDescription, state: SavedState) -> dict[str, object]:
    return state_document(state) | {
        "path": str(path),
        "size_bytes": path.stat().st_size,
        "created_at": rfc3339(about.created_at_ms),
        "node": about.node,
        "version": about.version,
        "has_ca_key": bool(about.sealed_ca_key),
    }


def print_state(out: Output, state: SavedState) -> None:
    from state_machine.levels import LEVEL

    holds = state_document(state)
    out.lines(
        f"Cluster:  {state.cluster_id}",
        f"Needs:    a version that understands level {holds['log_level']} of the log; this one understands {LEVEL}",
        f"State:    revision {holds['revision']}; {holds['users']} users, {holds['groups']} groups, {holds['files']} files",
    )
