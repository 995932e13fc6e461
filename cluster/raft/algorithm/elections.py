"""Leader election (Raft paper, 5.2) with pre-vote (Raft thesis, 9.6).

When its election timeout expires, a node first asks the other voters whether they would vote for it. The node
increments its term only if a majority would, so a node that rejoins after a partition cannot depose a healthy
leader.

A node with a full disk cannot persist a vote, and so neither votes nor stands. A node with a stalled disk votes,
but does not stand.

A restored node (see `CatchUp`) takes part only in a *unanimous* election, in which the candidate needs the votes of
all members. The winner then has every committed entry that any of them still has. That includes the learners, whose
promotion the restored node may have forgotten.

A node that is still syncing its term or vote neither stands nor grants a pre-vote. Otherwise, with disks that are
slower than the election timeout, each election would be replaced by the next before its votes were durable.
"""

from __future__ import annotations

from cluster.raft.algorithm.replication import Replication
from cluster.raft.algorithm.state import RaftState
from cluster.raft.algorithm.syncobj_adapter import CANDIDATE
from cluster.raft.disk import DiskFullError
from cluster.raft.messages import PreVote, RequestPreVote, RequestVote, TimeoutNow, Vote

# With home timers, a node without a leader repeats its pre-vote this often, instead of after each election timeout.
# A pre-vote disturbs nobody, and a laptop that has just connected should not wait.
_PRE_VOTE_RETRY_SECONDS = (2.0, 3.0)


class Elections:
    def __init__(self, state: RaftState, replication: Replication) -> None:
        self._state = state
        self._replication = replication
        self._runtime = state.runtime
        # When the leader was last heard from; None after its connection is lost.
        self._leader_contact_at: float | None = None
        self._deadline = 0.0  # When the election timeout expires, in monotonic seconds.
        self._pre_vote_round = 0  # Identifies the current pre-vote, so that late responses are ignored.
        self._pre_votes: dict[str, bool] = {}  # By node id: whether the grant holds for an ordinary election.
        self._is_unanimous = False  # Whether this node's latest election needs all votes.
        self._votes: set[str] = set()  # `state.count_vote` does not detect duplicates.
        self.reset_timer()

    def reset_timer(self) -> None:
        """Restart the election timer with a randomized timeout."""
        seconds = self._runtime.random.uniform(
            self._state.settings.election_seconds_min, self._state.settings.election_seconds_max
        )
        self._deadline = self._runtime.now() + seconds

    def on_leader_contact(self) -> None:
        self._leader_contact_at = self._runtime.now()
        self.reset_timer()

    def on_leader_disconnected(self) -> None:
        """Shorten the election timeout. If the leader is still alive, the pre-vote fails harmlessly."""
        self._leader_contact_at = None
        soon = self._runtime.now() + self._runtime.random.uniform(
            0.01, self._state.settings.lost_leader_seconds_max
        )
        self._deadline = min(self._deadline, soon)

    def tick(self, now: float) -> None:
        """Start a pre-vote if the election timeout has expired, and this node may stand."""
        state = self._state
        if not state.journal.is_term_synced:
            state.journal.flush()  # A term that no message depends on would stay buffered for up to a second.
        if now < self._deadline:
            return
        self.reset_timer()
        if state.leader_id is not None and state.lagging is not None:
            state.lagging = state.lagging | {state.leader_id: False}
        if not state.may_stand or not state.journal.is_term_synced:
            return
        self._pre_vote_round += 1
        self._pre_votes = {}
        if not (state.others if state.is_restored else state.other_voters):
            self._start_election(is_unanimous=False)
            return
        if state.settings.has_home_timers:
            self._deadline = now + self._runtime.random.uniform(*_PRE_VOTE_RETRY_SECONDS)
        message = RequestPreVote(state.term + 1, state.last_index, state.last_term, self._pre_vote_round)
        for node_id in state.others:
            state.host.send(node_id, message)

    def on_request_pre_vote(self, node_id: str, m: RequestPreVote) -> None:
        """Grant a pre-vote if the sender's log is up to date and no other leader was heard from recently."""
        state = self._state
        up_to_date = (m.last_log_term, m.last_log_index) >= (state.last_term, state.last_index)
        # A pre-vote request from the known leader shows that it has stepped down, so it does not count.
        has_leader = state.is_leader or (
            state.leader_id not in (None, node_id)
            and self._leader_contact_at is not None
            and self._runtime.now() - self._leader_contact_at < self._state.settings.election_seconds_min
        )
        # `m.term` is the term in which the sender would stand. A pre-vote changes no state on this node.
        can_vote = not state.disk_full and state.journal.is_term_synced
        granted = m.term > state.term and up_to_date and not has_leader and can_vote
        is_restored = state.is_restored
        state.host.send(
            node_id, PreVote(state.term, m.round, granted and not is_restored, granted and is_restored)
        )

    def on_pre_vote(self, node_id: str, m: PreVote) -> None:
        """Count a pre-vote, and start the election once enough voters have granted one."""
        state = self._state
        if m.term > state.term:
            state.step_down(m.term)
            return
        if (
            not (m.granted or m.if_unanimous)
            or m.round != self._pre_vote_round
            or state.is_leader
            or node_id in self._pre_votes
            or node_id not in state.others
        ):
            return
        self._pre_votes[node_id] = m.granted and node_id in state.other_voters
        # Both counts include this node, which was a voter when it began the round.
        granted, voters = sum(self._pre_votes.values()) + 1, len(state.other_voters) + 1
        has_majority = granted > voters / 2 and not state.is_restored
        if has_majority or self._pre_votes.keys() >= set(state.others):
            self._pre_vote_round += 1  # End the round, so that a later grant cannot start another election.
            self.reset_timer()
            self._start_election(is_unanimous=not has_majority)

    def on_timeout_now(self, node_id: str, m: TimeoutNow) -> None:
        """Start an election without a pre-vote, because the leader is transferring leadership (Raft thesis, 3.10)."""
        state = self._state
        if m.term == state.term and node_id == state.leader_id and state.may_stand:
            self.reset_timer()
            self._start_election(is_unanimous=state.is_restored)

    def _start_election(self, *, is_unanimous: bool) -> None:
        """Become a candidate in a new term, and request votes once this node's own vote is durable."""
        state = self._state
        self._votes, self._is_unanimous = set(), is_unanimous
        try:
            state.become_candidate()
        except DiskFullError:
            state.set_disk_full(True)
            state.notify_if_changed()
            return
        message = RequestVote(state.term, state.last_index, state.last_term, is_unanimous)

        def ask_for_votes() -> None:
            if state.role != CANDIDATE:
                return
            try:
                self._count_vote(state.node_id)
            except DiskFullError:
                state.set_disk_full(True)
            for node_id in self._electorate:
                state.host.send(node_id, message)

        state.when_durable(ask_for_votes)
        state.notify_if_changed()

    def on_request_vote(self, node_id: str, m: RequestVote) -> None:
        """Decide on a vote request. A granted vote is sent only after it is durable."""
        state = self._state
        if state.disk_full:
            return  # The vote could not be persisted.
        if state.is_restored and not m.is_unanimous:
            return
        if m.term == state.term and state.leader_id is not None:
            # This term already has a leader. The candidate may be a reinstalled node that voted in this term
            # before.
            return
        # `grant_vote` adopts a newer term, and applies the paper's rules: one vote per term, and only for an
        # up-to-date log. A denial gets no response, so every `Vote` message is a granted vote.
        if state.grant_vote(node_id, m.term, m.last_log_index, m.last_log_term):
            self.reset_timer()
            state.when_durable(lambda: state.host.send(node_id, Vote(m.term)))

    @property
    def _electorate(self) -> tuple[str, ...]:
        return self._state.others if self._is_unanimous else self._state.other_voters

    def on_vote(self, node_id: str, m: Vote) -> None:
        if m.term == self._state.term and node_id in self._electorate:
            self._count_vote(node_id)

    def _count_vote(self, voter_id: str) -> None:
        if voter_id in self._votes:
            return
        self._votes.add(voter_id)
        state = self._state
        if self._is_unanimous and not self._votes >= {state.node_id, *state.others}:
            return
        # True for the winning vote. This node is then already the leader, and has appended its no-op entry.
        if any(
            map(state.count_vote, (state.node_id, *state.other_voters) if self._is_unanimous else [voter_id])
        ):
            self._replication.start_leading()
