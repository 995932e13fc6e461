"""Which peers a tracker notifies first after it has moved."""

from __future__ import annotations

from cluster.node.roaming import CALLS_PER_ROUND_MAX, fair_sample
from state_machine.state.rows import Peer
from state_machine.state.state import State


def test_many_devices_of_one_user_do_not_delay_those_of_others() -> None:
    users = ["mal"] * 9000 + ["ana", "ana", "ben"]
    peers = [(str(number), Peer(user, (), False, 0, 0)) for number, user in enumerate(users)]
    batch = fair_sample(State(), peers)
    assert len(batch) == CALLS_PER_ROUND_MAX
    assert set(peers[-3:]) <= set(batch)
