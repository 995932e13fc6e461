"""Hashes the state of a state machine, so that tests can compare nodes regardless of row order."""

from __future__ import annotations

import hashlib

from msgspec.msgpack import encode

from state_machine.machine import StateMachine
from state_machine.state.state import TABLES
from state_machine.state.tables import NestedTable


def state_digest(machine: StateMachine) -> bytes:
    """Return a SHA-256 of all rows in key order. Indexes are left out, because they are derived from the rows."""
    state = machine.state
    sha = hashlib.sha256(
        encode((state.revision, state.registration, state.requests.floor_ms, state.cluster_version))
    )
    for name in TABLES:
        table = getattr(state, name)
        sha.update(name.encode() + b"\n")
        for key, row in sorted(table.items()):
            sha.update(encode((key, sorted(row.items()) if isinstance(table, NestedTable) else row)))
    sha.update(b"requests\n")
    for item in (*sorted(state.requests.watermarks.items()), *state.requests):
        sha.update(encode(item))
    return sha.digest()
