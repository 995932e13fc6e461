"""What a saved state holds, for people and with `--json`. The other modules of this folder print it."""

from __future__ import annotations

from pathlib import Path

from cluster.api.snapshot_file import SnapshotDescription
from cluster.node.recovery.saved_state import SavedState
from state_machine.levels import LEVEL
from state_machine.queries import counts
from state_machine.timestamps import rfc3339
from trimaran.formatting import format_count
from trimaran_cli.output import Output


def state_document(state: SavedState) -> dict[str, object]:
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
    rows = counts(state.machine.state)
    holds = ", ".join(format_count(rows[f"{noun}s"], noun) for noun in ("user", "group", "file"))
    out.lines(
        f"Cluster:  {state.cluster_id}",
        f"Needs:    a version that understands level {state.machine.log_level} of the log; this one understands {LEVEL}",
        f"State:    revision {state.machine.revision}; {holds}",
    )
