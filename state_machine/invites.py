"""An invite for a node, as commands carry it and the state keeps it. `rules/node_invites.py` has the rules.

Logs and snapshots hold both types as arrays, so new fields are appended with a default.
"""

from __future__ import annotations

import msgspec

from .limits import NODE_START_MS_MAX
from .timestamps import Milliseconds


class InvitedNode(msgspec.Struct, frozen=True, array_like=True):
    node_id: str
    raft: str
    http: str
    key_fingerprint: str


class NodeInvite(msgspec.Struct, frozen=True, array_like=True):
    """An invite or a tracker link, until its machine is a member. The row's key is the SHA-256 of its secret."""

    made_by: str  # for people
    maker_key: str | None  # if an operator made it
    maker_node: str | None  # if a node made it
    ca_pin: str  # of the only CA whose key it yields
    expires_ms: Milliseconds
    only_for: tuple[str, str] | None  # node id and Raft address; None for a tracker link
    used_by: InvitedNode | None = None

    @property
    def kept_until_ms(self) -> int:
        return self.expires_ms + (NODE_START_MS_MAX if self.used_by else 0)
