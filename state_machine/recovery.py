"""Disaster recovery: prepares a state from a data directory or a snapshot as the start of a new cluster.

The old cluster may have continued after the state was saved. The new cluster therefore skips ahead in
revisions and version numbers, and revokes the old tokens.
"""

from __future__ import annotations

from msgspec.structs import replace

from .cluster_version import CLUSTER_VERSION_MAX
from .rules.eras import begin_era
from .state.rows import Operator
from .state.state import State


def replace_operators_of_nodes(state: State, new_key: str, new: Operator) -> None:
    """Add the first node's operator, and revoke the operators whose keys were stored on the old nodes.

    A lost disk may have been stolen.
    """
    for key, operator in list(state.operators.items()):
        if operator.node_id and not operator.revoked_ms:
            state.operators.put(key, replace(operator, revoked_ms=new.added_ms))
    state.operators.put(new_key, new)


def begin_new_cluster(state: State, node_id: str, *, now_ms: int, tokens_end_ms: int) -> None:
    """Begin an era, and drop the keys of the old nodes. `node_id` is the first node of the new cluster.

    The new cluster has no log yet, so this changes the state directly rather than through a command.
    """
    state.revision = begin_era(state, now_ms=now_ms, tokens_end_ms=tokens_end_ms)
    state.timelines = replace(
        state.timelines, unconfirmed_rollback_ms=0
    )  # The operator has reviewed the access.
    state.cluster_version = CLUSTER_VERSION_MAX  # The only node runs this release.
    # Forget all recorded CA rotations. Clients must accept the first node's CA, even if it is not the latest
    # CA of the old cluster.
    state.new_cas.drop_where(lambda _key, _noted_ms: True)
    state.tracker_devices.discard(node_id)  # The first node may have moved to another device.
    # A lost disk may have been stolen, and no valid token was signed with these keys.
    state.signing_keys.drop_where(lambda _key_id, _key: True)
