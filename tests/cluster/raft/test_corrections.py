"""Single-node tests for the corrections of PySyncObj's defects. The simulation covers whole clusters.

The number in a test's name is the defect's number in the manual's page on Raft.
"""

import pickle
from pathlib import Path

import msgspec
import pytest
from lone_node import LoneNode, entry, info

from chaos_tests.simulation.state_machine import encode_command
from cluster.consensus import Applied, ConsensusStartError, Rejected, RejectionReason, Unknown
from cluster.raft.entries import COMMANDS, Configuration, encode_configuration
from cluster.raft.messages import (
    Ack,
    AppendEntries,
    Introduction,
    Probe,
    ProbeAck,
    Removed,
    RequestPreVote,
    RequestVote,
    SnapshotChunk,
    TimeoutNow,
    Vote,
)

PUT = encode_command(("put", "request", "key", "value"))


def test_1_snapshot_chunk_does_not_advance_the_commit_index() -> None:
    node = LoneNode()
    node.append([entry(2, 1), entry(3, 1)])
    config = b"\x93\x90\x90\x90"
    node.receive("n3", SnapshotChunk(2, 50, 2, config, 1000, b"d" * 32, 0, b"x" * 100, 50, 1.0))
    node.advance()
    assert node.core.state.commit_index == 1
    assert node.applied == []


def test_4_acknowledgement_waits_for_its_sync() -> None:
    node = LoneNode()
    node.append([entry(2, 1)])
    assert not [ack for ack in node.of(Ack) if ack.success]
    node.advance()
    assert [ack.next_index for ack in node.of(Ack) if ack.success] == [3]


def test_4_heartbeat_response_does_not_wait_for_the_disk() -> None:
    node = LoneNode()
    node.append([entry(2, 1)])
    node.append([], previous=(2, 1))
    assert [(ack.success, ack.reset) for ack in node.of(Ack)] == [(False, False)]


def test_4_a_leader_counts_itself_only_once_synced() -> None:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    node.syncer.slow_until = node.clock.now + 10
    committed = node.core.state.commit_index
    node.propose(PUT)
    node.advance(0.01)
    node.acknowledge("n2", node.core.state.last_index)
    assert node.core.state.commit_index == committed
    node.advance(0.5)
    assert node.core.state.commit_index == committed + 1


def test_4_a_vote_waits_for_its_sync() -> None:
    node = LoneNode()
    node.receive("n2", RequestVote(1, 1, 0))
    assert node.of(Vote) == []
    node.advance()
    assert node.of(Vote) == [Vote(1)]


def test_5_delayed_message_does_not_truncate_matching_entries() -> None:
    node = LoneNode()
    entries = [entry(index, 1) for index in range(2, 12)]
    node.append(entries, commit=8)
    node.advance()
    node.append(entries[:3], commit=8)
    node.advance()
    assert node.core.state.last_index == 11
    assert [ack.next_index for ack in node.of(Ack) if ack.success] == [12, 5]


def test_5_conflicting_entries_are_overwritten() -> None:
    node = LoneNode()
    node.append([entry(index, 1) for index in range(2, 8)], commit=4)
    node.append([entry(5, 2, "other")], term=2, previous=(4, 1), commit=5, sender="n3")
    node.advance()
    assert (node.core.state.last_index, node.core.state.last_term, node.core.state.commit_index) == (5, 2, 5)


def test_5_conflict_with_a_committed_entry_is_fatal() -> None:
    node = LoneNode()
    node.append([entry(index, 1) for index in range(2, 8)], commit=6)
    node.append([entry(5, 2, "other")], term=2, previous=(4, 1), sender="n3")
    node.advance()
    assert "conflicts with the log of the leader" in node.fatal[0]


@pytest.mark.parametrize("what", ["missing", "damaged", "damaged while it runs"])
def test_6_9_missing_or_corrupt_snapshot_is_fatal(what: str) -> None:
    node = LoneNode(segment_bytes=1_000, log_bytes_before_snapshot=3_000, keep_tail_bytes=0)
    node.lead()
    for number in range(60):
        node.propose(encode_command(("put", f"r{number}", f"key {number}", "value" * 10)))
        node.advance(0.02)
        node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    assert node.core.state.first_index > 1
    (name,) = [name for name in node.disk.list() if name.startswith("snapshot")]
    if what == "missing":
        node.disk.remove(name)
        node.disk.sync_folder()
        with pytest.raises(
            ConsensusStartError, match=r"snapshot of the entries before it is missing.*as a new node"
        ):
            node.power_cycle()
        return
    node.disk.names[name].cached[400] ^= 1
    node.disk.names[name].durable = bytes(node.disk.names[name].cached)
    if what == "damaged":
        with pytest.raises(ConsensusStartError, match=r"snapshot is damaged.*add it again as a new node"):
            node.power_cycle()
        return
    node.sent.clear()
    # Makes n3 need the snapshot.
    node.receive("n3", Ack(node.core.state.term, 2, False, True, node.runtime.now()))
    node.advance()
    assert len(node.fatal) == 1 and "snapshot is damaged" in node.fatal[0]
    assert node.of(SnapshotChunk) == []


def test_8_acknowledgement_from_an_earlier_term_is_ignored() -> None:
    node = LoneNode(5)
    term = node.lead()
    last = node.core.state.last_index
    for number in (2, 3, 4):
        node.acknowledge(f"n{number}", last, term - 1)
    node.advance()
    assert node.core.state.commit_index < last
    node.acknowledge("n2", last)
    node.acknowledge("n3", last)
    assert node.core.state.commit_index == last


def test_8_higher_term_in_a_response_deposes_the_leader() -> None:
    node = LoneNode()
    term = node.lead()
    node.acknowledge("n2", 1, term + 3)
    assert not node.core.state.is_leader
    assert node.core.state.term == term + 3


def test_8_deposed_leader_learns_the_current_term() -> None:
    node = LoneNode()
    node.append([], term=4)
    node.append([], term=2, sender="n3")
    assert node.sent[-1][0] == "n3"
    assert node.sent[-1][1].term == 4  # type: ignore[union-attr]


def test_11_a_vote_survives_a_power_loss() -> None:
    node = LoneNode()
    node.receive("n2", RequestVote(7, 9, 3))
    node.advance()
    assert node.of(Vote) == [Vote(7)]
    node.power_cycle()
    node.sent.clear()
    node.receive("n3", RequestVote(7, 9, 3))
    node.advance()
    assert node.of(Vote) == []


def test_11_node_that_lost_its_data_cannot_start() -> None:
    node = LoneNode()
    node.append([entry(2, 1)])
    node.advance()
    node.disk.delete_all()
    with pytest.raises(ConsensusStartError, match="add it again as a new node"):
        node.power_cycle()


def test_12_exception_in_apply_stops_the_node_and_completes_the_proposal() -> None:
    node = LoneNode(1)
    node.lead()
    node.state_machine.apply = lambda commands: 1 / 0  # type: ignore[assignment,method-assign,return-value]
    ends = node.propose(PUT)
    node.advance(1.0)
    assert "could not be applied" in node.fatal[0]
    assert isinstance(ends[0], Unknown)


def test_13_read_barrier_needs_responses_to_its_own_round() -> None:
    node = LoneNode()
    term = node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    done: list[bool] = []
    node.core.barrier(node.runtime.now() + 1, done.append)
    node.advance(0.01)
    probe = node.of(Probe)[-1]
    node.receive("n2", ProbeAck(term, probe.round - 1, probe.sent_at))
    assert done == []
    node.receive("n2", ProbeAck(term, probe.round, probe.sent_at))
    assert done == [True]


def test_13_partitioned_leader_fails_reads_when_it_steps_down() -> None:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    done: list[bool] = []
    node.core.barrier(node.runtime.now() + 60, done.append)
    node.advance(1.5)
    assert done == [False]
    assert not node.core.state.is_leader


def test_15_every_proposal_completes_by_its_deadline() -> None:
    node = LoneNode()
    queued = node.propose(PUT, 0.3)
    node.advance(0.4)
    assert isinstance(queued[0], Rejected)
    assert queued[0].rejection is RejectionReason.NO_LEADER
    node.lead()
    in_flight = node.propose(PUT, 0.3)
    node.advance(0.4)
    assert isinstance(in_flight[0], Unknown)


def test_16_follower_requests_entries_after_its_commit_index() -> None:
    node = LoneNode()
    node.append([entry(index, 1) for index in range(2, 8)], commit=4)
    node.sent.clear()
    node.append([], previous=(40, 3), term=3)
    node.append([], previous=(6, 3), term=3)
    assert [(ack.reset, ack.next_index) for ack in node.of(Ack)] == [(True, 5), (True, 5)]


def test_18_an_entry_is_data_and_never_unpickled(tmp_path: Path) -> None:
    class Attack:
        def __reduce__(self) -> tuple[object, ...]:
            return Path.touch, (tmp_path / "executed",)

    node = LoneNode()
    with pytest.raises(msgspec.DecodeError):
        node.append([(COMMANDS + pickle.dumps(Attack()), 2, 1)], commit=2)
    node.advance()
    assert "Unexpected failure" in node.fatal[0]
    assert list(tmp_path.iterdir()) == []


def test_19_full_disk_rejects_proposals_and_recovers() -> None:
    node = LoneNode(1)
    node.lead()
    before_full = node.propose(PUT)
    node.advance()
    node.disk.capacity_bytes = node.disk.used_bytes()
    first = node.propose(encode_command(("put", "a", "k", "v")), 3.0)
    node.advance(0.5)
    refused = node.propose(encode_command(("put", "b", "k", "v")))
    node.advance(0.1)
    assert node.core.status().disk_full
    assert isinstance(refused[0], Rejected)
    assert refused[0].rejection is RejectionReason.DISK_FULL
    node.disk.capacity_bytes = None
    node.advance(2.0)
    again = node.propose(encode_command(("put", "c", "k", "v")))
    node.advance(2.0)
    assert isinstance(before_full[0], Applied)
    assert isinstance(again[0], Applied)
    assert first
    assert node.fatal == []


def test_19_leader_rejects_proposals_when_a_majority_of_disks_is_full() -> None:
    node = LoneNode()
    term = node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    begun = node.propose(PUT)
    node.advance(0.05)
    for full in (True, False):
        for name in ("n2", "n3"):
            node.receive(name, Ack(term, 0, False, False, node.runtime.now(), disk_full=full))
        last = node.core.state.last_index
        ends = node.propose(encode_command(("put", f"full {full}", "k", "v")))
        node.advance(0.1)
        assert (node.core.state.last_index == last) == full, "an entry that cannot commit is not appended"
        if full:
            assert isinstance(ends[0], Rejected)
            assert ends[0].rejection is RejectionReason.DISK_FULL
            assert begun == [], "an entry that was already appended may still commit"
    node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    assert isinstance(begun[0], Applied)
    assert isinstance(ends[0], Applied)
    node.receive("n2", Ack(term, 0, False, False, node.runtime.now(), disk_full=True))
    one_full = node.propose(encode_command(("put", "one full", "k", "v")))
    node.advance(0.05)
    node.acknowledge("n3", node.core.state.last_index)
    node.advance()
    assert isinstance(one_full[0], Applied)


def test_19_leader_with_a_full_disk_sends_timeout_now() -> None:
    node = LoneNode()
    term = node.lead()
    node.acknowledge("n3", node.core.state.last_index)
    node.disk.capacity_bytes = node.disk.used_bytes()
    node.propose(PUT)
    node.advance(0.2)
    assert [(to, message) for to, message in node.sent if isinstance(message, TimeoutNow)] == [
        ("n3", TimeoutNow(term))
    ]


def test_slow_leadership_transfer_is_reported_and_does_not_block_writes() -> None:
    """The successor has a slow disk. The operator still gets the real outcome instead of `unknown`."""
    node = LoneNode()
    term = node.lead()
    node.acknowledge("n3", node.core.state.last_index)
    outcomes: list[tuple[str, str]] = []
    node.core.control("transfer", b"n3", node.runtime.now() + 60, lambda *outcome: outcomes.append(outcome))
    for _ in range(30):
        node.advance(0.1)
        node.acknowledge("n2", node.core.state.last_index)
    written = node.propose(PUT)
    node.advance(0.05)
    node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    assert isinstance(written[0], Applied)
    assert outcomes == []
    node.append([], term=term + 1, sender="n3")
    assert outcomes == [("done", "n3")]


def test_20_pre_vote_precedes_a_term_increment() -> None:
    node = LoneNode()
    node.advance(5.0)
    assert node.core.state.term == 0
    assert node.of(RequestPreVote)
    assert node.of(RequestVote) == []


def test_20_pre_vote_is_denied_while_the_leader_is_alive() -> None:
    node = LoneNode()
    node.append([])
    node.advance()  # The leader's term becomes durable.
    node.receive("n3", RequestPreVote(2, 100, 1, 1))
    assert not node.sent[-1][1].granted  # type: ignore[union-attr]
    node.core.on_disconnected("n2")
    node.receive("n3", RequestPreVote(2, 100, 1, 2))
    assert node.sent[-1][1].granted  # type: ignore[union-attr]


def test_21_entry_is_applied_once_even_if_a_callback_raises() -> None:
    node = LoneNode(1)
    node.lead()

    def gone(_: object) -> None:
        raise RuntimeError("the caller is gone")

    node.core.submit(encode_command(("bump", "", "k", "")), node.runtime.now() + 2, gone)
    others = node.propose(PUT)
    node.advance()
    assert node.applied == [1, 2]
    assert isinstance(others[0], Applied)


def test_22_configuration_takes_effect_on_append_and_survives_a_restart() -> None:
    node = LoneNode()
    changed = Configuration((info(1), info(2), info(3)), (info(4),))
    node.append([(encode_configuration(changed), 2, 1)])
    assert node.core.membership.current == changed
    node.advance()
    node.power_cycle()
    assert node.core.membership.current == changed
    node.append([entry(2, 2)], term=2, sender="n3")
    assert node.core.membership.current == Configuration((info(1), info(2), info(3)))


def test_22_one_change_at_a_time_and_a_learner_first() -> None:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    ends: list[tuple[str, str]] = []
    deadline = node.runtime.now() + 5
    node.core.changes.add(info(4), deadline, lambda *end: ends.append(end))
    node.core.changes.add(info(5), deadline, lambda *end: ends.append(end))
    assert [outcome for outcome, _ in ends] == ["refused"]
    assert [learner.node_id for learner in node.core.membership.current.learners] == ["n4"]
    assert "n4" not in node.core.membership.current.voter_ids()


def test_22_removed_node_stops_when_a_member_notifies_it() -> None:
    node = LoneNode()
    node.receive("n9", Removed(5))  # A notice from a non-member is ignored.
    node.advance()
    assert node.fatal == []
    node.receive("n2", Removed(5))
    node.advance()
    assert "removed from the cluster" in node.fatal[0]


def test_proposal_is_retried_once_a_later_term_is_applied() -> None:
    node = LoneNode()
    node.lead()
    ends = node.propose(PUT, 5.0)
    node.advance(0.05)
    term = node.core.state.term
    node.append([(b"\x01", 2, term + 1)], term=term + 1, commit=2, sender="n3")
    node.advance(0.1)
    assert ends == []  # The proposal is still pending, and was forwarded to the new leader.
    forwards = [m for to, m in node.sent if to == "n3" and type(m).__name__ == "Forward"]
    assert [forward.commands for forward in forwards] == [[PUT]]


def test_leader_replicates_in_parallel_with_its_own_sync() -> None:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.advance()
    node.syncer.slow_until = node.clock.now + 10
    node.sent.clear()
    node.propose(PUT)
    node.advance(0.001)
    assert [len(m.entries) for _, m in node.sent if isinstance(m, AppendEntries) and m.entries] == [1, 1]


def test_different_entry_with_the_same_index_and_term_is_fatal() -> None:
    node = LoneNode()
    node.append([entry(index, 1) for index in range(2, 8)], commit=4)
    node.append([entry(5, 1, "from another life")], previous=(4, 1), commit=4)
    node.advance()
    assert "conflicts with the log of the leader" in node.fatal[0]


def test_running_hash_mismatch_is_fatal() -> None:
    leader, node = LoneNode(), LoneNode()
    same = entry(7, 1)
    leader.append([*(entry(index, 1, "one life") for index in range(2, 7)), same])
    node.append([*(entry(index, 1, "another life") for index in range(2, 7)), same])
    for follower, fatal in ((leader, 0), (node, 1)):
        hash_ = leader.core.state.journal.hash_at(7)
        follower.receive("n2", AppendEntries(1, 1, 7, 1, [entry(8, 1)], 5.0, 0.0, hash_))
        follower.advance()
        assert len(follower.fatal) == fatal


def test_leader_resends_entries_that_a_follower_has_lost() -> None:
    node = LoneNode()
    term = node.lead()
    for _ in range(4):
        node.propose(PUT)
        node.advance()
    last = node.core.state.last_index
    node.acknowledge("n2", last)
    node.sent.clear()
    node.core.on_disconnected("n2")
    node.core.on_connected("n2")
    introduction = Introduction(
        0, encode_configuration(Configuration(())), last_index=last - 3, incarnation=2
    )
    node.receive("n2", introduction)
    node.advance()
    sent = [
        index
        for node_id, message in node.sent
        if node_id == "n2" and isinstance(message, AppendEntries)
        for _, index, _ in message.entries
    ]
    assert sent[:3] == [last - 2, last - 1, last], term


def test_a_leader_that_steps_down_remembers_when_it_last_had_a_quorum() -> None:
    node = LoneNode()
    node.lead()
    node.acknowledge("n2", node.core.state.last_index)
    node.advance(1.5)
    assert not node.core.state.is_leader
    assert node.core.raft.quorum_age_seconds() == pytest.approx(1.5, abs=0.1)
