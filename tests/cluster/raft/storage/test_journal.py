"""Model-based tests of the journal, with crashes at every disk step and every kind of corruption."""

from __future__ import annotations

import random
from typing import Any

import pytest
from fake_disk import Crash, FakeDisk, FakeRuntime
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from cluster.consensus import ConsensusStartError
from cluster.raft.disk import DiskFullError
from cluster.raft.storage.journal import Journal
from cluster.raft.storage.journal_format import ENTRY, ENTRY_PAYLOAD, Identity, _record, segment_name

IDENTITY = Identity("n1", "c1")
State = tuple[tuple[tuple[bytes, int, int], ...], int, str | None]


class Harness:
    """A journal on a fake disk, and a model of every state it has had, by LSN."""

    def __init__(self, disk: FakeDisk, *, create: bool, segment_bytes: int = 300, seed: int = 0) -> None:
        self.disk = disk
        self.runtime = FakeRuntime(seed)
        self.fatal: list[str] = []
        self.full: list[bool] = []
        self.journal = Journal.open(
            disk,
            self.runtime,
            identity=IDENTITY,
            create=create,
            segment_bytes=segment_bytes,
            on_fatal=self.fatal.append,
            on_disk_full=self.full.append,
        )
        self.states: dict[int, State] = {}
        self.full_log = list(self.journal[:])  # The log as if it were never compacted.
        self.compacted = self.journal.first_index
        self.committed: dict[int, tuple[bytes, int, int]] = {}
        self.note()

    def note(self) -> None:
        journal = self.journal
        term, vote = journal.getCurrentTerm(), journal.getVotedForNodeId()
        self.states[journal.last_lsn] = (tuple(self.full_log), term, vote)

    def add(self, *commands: bytes) -> None:
        for command in commands:
            index = self.journal.next_index or 1
            self.journal.add(command, index, self.journal.getCurrentTerm())
            self.full_log.append((command, index, self.journal.getCurrentTerm()))
            self.note()

    def vote(self, term: int, name: str | None) -> None:
        self.journal.setCurrentTerm(term, name)
        self.note()

    def cut(self, count: int) -> None:
        count = min(count, len(self.journal) - 1)
        if count > 0:
            self.journal.deleteEntriesFrom(len(self.journal) - count)
            del self.full_log[-count:]
            self.note()

    def settle(self) -> None:
        self.journal.flush()
        self.runtime.syncer.drain()

    def act(self, action: tuple[str, int], rng: random.Random) -> None:
        kind, number = action
        journal = self.journal
        match kind:
            case "add":
                self.add(*(rng.randbytes(rng.choice([0, 1, 7, 40])) for _ in range(number % 5)))
            case "cut":
                self.cut(min(number % 7, journal.last_index - max(self.committed, default=0)))
            case "vote":
                self.vote(journal.getCurrentTerm() + number % 3, rng.choice([None, "n1", "n2"]))
            case "flush":
                journal.flush()
            case "sync":
                self.runtime.syncer.step()
            case "second":
                journal.onOneSecondTimer()
            case "commit":
                # A leader can commit an entry that the followers have synced before it has synced the entry
                # itself.
                index = number % (journal.last_index + 1)
                if index > max(self.committed, default=0):
                    journal.setRaftCommitIndex(index)
                    self.committed |= {entry[1]: entry for entry in self.full_log if entry[1] <= index}
            case "compact":
                if journal.synced_index > journal.first_index:
                    index = rng.randint(journal.first_index, journal.synced_index)
                    if rng.random() < 0.5:
                        journal.compact_to(index, number % 300)
                    else:
                        journal.deleteEntriesTo(index - journal.first_index)
                    self.compacted = max(self.compacted, index)
                    assert journal.first_index <= index
            case "reset":
                index, term = journal.last_index + number % 4, journal.getCurrentTerm()
                if index > max(self.committed, default=0) and journal.term_at(index) != term:
                    journal.reset_to(index, term)
                    self.full_log = [(b"", index, term)]
                    self.committed = {index: (b"", index, term)}
                    self.compacted = index
                    self.note()
                elif index and journal.term_at(index) == term:
                    journal.reset_to(index, term)
                    self.compacted = max(self.compacted, index)


def check_state(found: Journal, states: dict[int, State], at_least: int, compacted: int) -> None:
    """Assert that the recovered journal matches a modeled state at LSN `at_least` or later."""
    assert found.last_lsn >= at_least
    log, term, vote = states[found.last_lsn]
    assert (found.getCurrentTerm(), found.getVotedForNodeId()) == (term, vote)
    entries = tuple(found[:])
    if log:
        assert entries == log[len(log) - len(entries) :]
        if log[-1][1] >= compacted:
            assert entries[0][1] <= max(compacted, log[0][1])
    else:
        assert not entries
    assert found.getRaftCommitIndex() <= max(1, found.next_index - 1)


ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(
            ["add"] * 5
            + ["cut", "vote", "flush", "flush", "sync", "sync", "sync", "second", "commit"]
            + ["compact", "reset"]
        ),
        st.integers(0, 1000),
    ),
    max_size=60,
)


@settings(max_examples=400, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(ACTIONS, st.integers(0, 150), st.integers(0, 2**32), st.booleans())
@example([("add", 4), ("flush", 0), ("sync", 0)], 9, 1, True)
def test_crash_at_any_step_keeps_what_was_synced(
    actions: list[tuple[str, int]], steps: int, seed: int, power: bool
) -> None:
    rng = random.Random(seed)
    disk = FakeDisk()
    harness = Harness(disk, create=True, seed=seed)
    for restart in range(3):
        disk.steps_left = steps
        reported: set[int] = set()
        try:
            for action in actions:
                harness.act(action, rng)
                lsn = harness.journal.last_lsn
                harness.journal.when_synced(lsn, lambda lsn=lsn, reported=reported: reported.add(lsn))
                assert harness.journal.synced_index <= harness.journal.last_index
            harness.settle()
            if rng.random() < 0.5:
                harness.journal.close()
                harness.runtime.syncer.drain()
        except Crash:
            pass
        assert not harness.fatal
        synced = max([harness.journal.synced_lsn, *reported])
        disk = disk.crash(rng, power=power)
        while True:
            # A crash during recovery must be harmless too.
            disk.steps_left = rng.randrange(12) if rng.random() < 0.5 else None
            try:
                following = Harness(disk, create=False, seed=seed + restart + 1)
                break
            except Crash:
                disk = disk.crash(rng, power=power)
        check_state(following.journal, harness.states, synced, harness.compacted)
        hint = following.journal.getRaftCommitIndex()
        for entry in following.journal[:] if hint > 1 else []:
            if entry[1] in harness.committed and entry[1] <= hint:
                assert entry == harness.committed[entry[1]]
        known = {i: entry for i, entry in harness.committed.items() if i <= following.journal.last_index}
        hinted = {entry[1]: entry for entry in following.journal[:] if 1 < entry[1] <= hint}
        following.committed = known | hinted
        log = harness.states[following.journal.last_lsn][0]
        following.full_log = list(log)
        following.compacted = harness.compacted
        following.note()
        harness = following
    disk.steps_left = None
    harness.add(b"still works")
    harness.settle()
    assert harness.journal.synced_lsn == harness.journal.last_lsn


def filled(seed: int = 0, *, sealed: bool = True) -> Harness:
    harness = Harness(FakeDisk(), create=True, seed=seed)
    harness.vote(3, "n2")
    for number in range(12):
        harness.add(*(b"command %d %d" % (number, part) for part in range(number % 3 + 1)))
        if number == 6:
            harness.cut(2)
        harness.settle()
    harness.vote(5, None)
    harness.settle()
    if sealed:
        harness.journal.onOneSecondTimer()
        harness.settle()
    return harness


@given(st.data())
@settings(max_examples=600, deadline=None)
def test_flipped_bit_never_yields_corrupt_entries(data: st.DataObject) -> None:
    harness = filled()
    files = harness.disk.files()
    assert len(files) >= 4, "several segments and the head"
    name = data.draw(st.sampled_from(sorted(files)))
    bit = data.draw(st.integers(0, len(files[name]) * 8 - 1))
    damaged = bytearray(files[name])
    damaged[bit // 8] ^= 1 << bit % 8
    try:
        journal = Harness(FakeDisk({**files, name: bytes(damaged)}), create=False).journal
    except ConsensusStartError as error:
        assert "journal" in str(error)
        return
    # Only the seal can be mistaken for a torn tail, and dropping it loses nothing.
    assert journal.last_lsn == harness.journal.last_lsn
    check_state(journal, harness.states, harness.journal.synced_lsn, 1)


def test_flipped_bit_in_an_unsealed_segment_loses_at_most_the_last_batch() -> None:
    harness = filled(sealed=False)
    files = harness.disk.files()
    last = max(name for name in files if name.endswith(".log"))
    before_last_batch = harness.journal.last_lsn - 1
    for bit in range(len(files[last]) * 8):
        damaged = bytearray(files[last])
        damaged[bit // 8] ^= 1 << bit % 8
        try:
            journal = Harness(FakeDisk({**files, last: bytes(damaged)}), create=False).journal
        except ConsensusStartError:
            continue
        # Without a seal, corruption in the last batch is indistinguishable from a torn write.
        assert journal.last_lsn >= before_last_batch
        check_state(journal, harness.states, before_last_batch, 1)


@pytest.mark.parametrize("cut", range(0, 200, 3))
def test_a_torn_tail_is_dropped(cut: int) -> None:
    harness = Harness(FakeDisk(), create=True, segment_bytes=10_000)
    harness.add(b"synced")
    harness.settle()
    harness.add(*(b"torn %d" % number for number in range(6)))
    whole_before = len(harness.disk.names[segment_name(1)].content)
    harness.settle()
    files = harness.disk.files()
    content = files[segment_name(1)]
    kept = min(whole_before + cut, len(content))
    journal = Harness(FakeDisk({**files, segment_name(1): content[:kept]}), create=False).journal
    check_state(journal, harness.states, 1, 1)
    assert journal[0][0] == b"synced"
    assert journal.size_bytes + journal.dropped_bytes == kept


def startup_error(files: dict[str, bytes], **options: Any) -> str:
    with pytest.raises(ConsensusStartError) as caught:
        Journal.open(FakeDisk(files), FakeRuntime(), **{"identity": IDENTITY, "on_fatal": print, **options})
    return str(caught.value)


def test_missing_segment_is_named_in_the_error() -> None:
    files = filled().disk.files()
    segments = sorted(name for name in files if name.endswith(".log"))
    assert len(segments) >= 3
    for name in segments[1:]:
        message = startup_error({other: content for other, content in files.items() if other != name})
        assert name in message
        assert "missing" in message
        assert "add it again as a new node" in message
    assert "missing" in startup_error({"journal.head": files["journal.head"]})


def test_missing_or_invalid_head_is_rejected() -> None:
    files = filled().disk.files()
    assert "journal.head is missing" in startup_error({n: c for n, c in files.items() if n != "journal.head"})
    assert "damaged" in startup_error({**files, "journal.head": b""})
    assert "damaged" in startup_error({**files, "journal.head": b"something else altogether, long enough"})


def test_empty_folder_is_rejected_without_create() -> None:
    assert "has already taken part" in startup_error({})
    assert not Journal.exists(FakeDisk())
    assert Journal.exists(filled().disk)


def test_create_rejects_an_existing_journal() -> None:
    assert "already" in startup_error(filled().disk.files(), create=True)


def test_journal_of_another_node_is_rejected() -> None:
    files = filled().disk.files()
    message = startup_error(files, identity=Identity("n2", "c1"))
    assert "'n1'" in message
    assert "'n2'" in message
    assert "cluster" in startup_error(files, identity=Identity("n1", "c2"))


def test_newer_format_is_rejected() -> None:
    files = filled().disk.files()
    for name in (n for n in files if n.startswith("journal")):
        newer = bytearray(files[name])
        newer[8] = 9
        message = startup_error({**files, name: bytes(newer)})
        assert "newer version" in message
        assert "format 9" in message


def test_command_that_looks_like_a_record_is_not_parsed() -> None:
    harness = Harness(FakeDisk(), create=True, segment_bytes=10_000)
    evil = harness.disk.files()[segment_name(1)] + _record(ENTRY, ENTRY_PAYLOAD.pack(1, 0) + b"evil", 0)[0]
    harness.add(evil, evil, b"last")
    harness.settle()
    files = harness.disk.files()
    content = files[segment_name(1)]
    for kept in range(len(content) - 1, len(content) - 2 * len(evil), -7):
        journal = Harness(FakeDisk({**files, segment_name(1): content[:kept]}), create=False).journal
        check_state(journal, harness.states, 0, 1)


def test_group_commit_batches_writes_during_a_sync() -> None:
    harness = Harness(FakeDisk(), create=True, segment_bytes=100_000)
    before = harness.disk.syncs
    called: list[int] = []
    for number in range(50):
        harness.add(b"x")
        harness.journal.when_synced(harness.journal.last_lsn, lambda number=number: called.append(number))
        harness.journal.flush()
    assert not called
    assert harness.runtime.syncer.step()
    assert called == [0], "the first batch contains only the first entry"
    assert harness.journal.synced_index == 1
    assert harness.runtime.syncer.step()
    assert called == list(range(50))
    assert harness.disk.syncs - before == 2
    assert harness.journal.synced_lsn == harness.journal.last_lsn


def test_when_synced_calls_back_immediately_for_a_synced_lsn() -> None:
    harness = filled()
    called: list[bool] = []
    harness.journal.when_synced(harness.journal.synced_lsn, lambda: called.append(True))
    assert called == [True]


def test_truncation_lowers_the_synced_index_of_a_batch_in_flight() -> None:
    harness = Harness(FakeDisk(), create=True, segment_bytes=100_000)
    harness.add(b"a", b"b", b"c", b"d")
    harness.journal.flush()
    harness.cut(2)
    harness.add(b"other")
    harness.runtime.syncer.step()
    assert harness.journal.synced_index == 2, "entry 3 was overwritten, and the new entry is not durable"
    harness.settle()
    assert harness.journal.synced_index == 3


def test_torn_batch_never_commits_the_entries_it_would_overwrite() -> None:
    harness = Harness(FakeDisk(), create=True, segment_bytes=100_000)
    harness.add(b"common", b"stale", b"stale")
    harness.settle()
    before = len(harness.disk.files()[segment_name(1)])
    harness.vote(2, None)
    harness.cut(2)
    harness.add(b"chosen", b"chosen")
    harness.journal.setRaftCommitIndex(3)
    harness.settle()
    files = harness.disk.files()
    content = files[segment_name(1)]
    for kept in range(before, len(content)):
        journal = Harness(FakeDisk({**files, segment_name(1): content[:kept]}), create=False).journal
        committed = [entry[0] for entry in journal[:] if entry[1] <= journal.getRaftCommitIndex()]
        assert b"stale" not in committed


def test_failed_sync_is_fatal_once_and_never_counts_as_synced() -> None:
    harness = filled()
    synced = harness.journal.synced_lsn
    called: list[bool] = []
    harness.disk.fail_sync = True
    harness.add(b"lost")
    harness.journal.when_synced(harness.journal.last_lsn, lambda: called.append(True))
    harness.settle()
    harness.disk.fail_sync = False
    harness.add(b"more")
    harness.settle()
    harness.journal.onOneSecondTimer()
    harness.runtime.syncer.drain()
    assert len(harness.fatal) == 1
    assert "input/output error" in harness.fatal[0]
    assert harness.journal.synced_lsn == synced
    assert not called


def test_failed_write_is_fatal() -> None:
    harness = filled()
    harness.disk.fail_write = True
    harness.add(b"lost")
    harness.settle()
    assert len(harness.fatal) == 1


@pytest.mark.parametrize("free_bytes", range(0, 700, 9))
def test_a_disk_full_at_any_byte_loses_nothing_and_recovers(free_bytes: int) -> None:
    harness = filled()
    synced = harness.journal.synced_lsn
    harness.disk.capacity_bytes = harness.disk.used() + free_bytes
    for number in range(30):
        if harness.journal.disk_full:
            break
        harness.add(b"command %d" % number)
        harness.settle()
    assert harness.full == [True]
    lsn = harness.journal.last_lsn
    with pytest.raises(DiskFullError):
        harness.add(b"refused")
    assert harness.journal.last_lsn == lsn
    harness.vote(9, "n3")  # The vote cannot be persisted yet, so it must not count as synced.
    harness.settle()
    harness.journal.onOneSecondTimer()
    harness.runtime.syncer.drain()
    assert harness.journal.disk_full
    assert harness.journal.synced_lsn < harness.journal.last_lsn
    # A kill at this point must preserve everything that was synced.
    check_state(Harness(FakeDisk(harness.disk.files()), create=False).journal, harness.states, synced, 1)
    harness.disk.capacity_bytes = None
    harness.journal.onOneSecondTimer()
    harness.runtime.syncer.drain()
    assert harness.full == [True, False]
    assert harness.journal.synced_lsn == harness.journal.last_lsn
    harness.add(b"goes on")
    harness.settle()
    check_state(
        Harness(FakeDisk(harness.disk.files()), create=False).journal,
        harness.states,
        harness.journal.synced_lsn,
        1,
    )
    assert not harness.fatal


def test_compaction_frees_space_on_a_full_disk() -> None:
    harness = filled()
    harness.disk.capacity_bytes = harness.disk.used() + 20
    harness.add(b"does not fit, whatever is done to it")
    harness.settle()
    assert harness.journal.disk_full
    harness.journal.compact_to(harness.journal.synced_index)
    harness.runtime.syncer.drain()
    harness.journal.onOneSecondTimer()
    harness.runtime.syncer.drain()
    assert not harness.journal.disk_full


def test_compaction_drops_files_and_keeps_a_tail() -> None:
    harness = filled()
    files = len(harness.disk.names)
    harness.journal.compact_to(harness.journal.last_index, keep_tail_bytes=10**9)
    harness.runtime.syncer.drain()
    assert len(harness.disk.names) == files
    harness.journal.compact_to(harness.journal.last_index, keep_tail_bytes=300)
    harness.runtime.syncer.drain()
    assert len(harness.disk.names) < files
    assert 300 <= harness.journal.size_bytes < 900
    assert harness.journal[0][1] == harness.journal.first_index > 1
    reopened = Harness(FakeDisk(harness.disk.files()), create=False).journal
    assert reopened[:] == harness.journal[:]


def test_segments_are_always_deleted_oldest_first() -> None:
    harness = filled()
    removed: list[str] = []
    remove = harness.disk.remove

    def noting(name: str) -> None:
        removed.append(name)
        remove(name)

    harness.disk.remove = noting  # type: ignore[method-assign]
    harness.journal.reset_to(1000, 5)  # Releases all segments once the reset is synced.
    harness.journal.compact_to(harness.journal.last_index)  # Releases some segments immediately.
    harness.settle()
    assert len(removed) >= 3
    assert removed == sorted(removed)


def test_reset_to_a_matching_entry_keeps_later_entries() -> None:
    harness = filled()
    index = harness.journal.first_index + 3
    tail = harness.journal[3:]
    term = harness.journal.term_at(index)
    assert term is not None
    harness.journal.reset_to(index, term)
    harness.settle()
    assert harness.journal[:] == tail


def test_a_reset_beyond_the_log_leaves_one_anchor() -> None:
    harness = filled()
    harness.journal.reset_to(1000, 5)
    harness.add(b"next")
    harness.settle()
    assert harness.journal[:] == [(b"", 1000, 5), (b"next", 1001, 5)]
    assert harness.journal.synced_index == 1001
    assert sum(name.endswith(".log") for name in harness.disk.names) <= 2
    reopened = Harness(FakeDisk(harness.disk.files()), create=False).journal
    assert reopened[:] == harness.journal[:]
    assert reopened.getCurrentTerm() == 5


def test_clear_removes_all_entries() -> None:
    harness = filled()
    harness.journal.clear()
    harness.journal.add(b"anchor", 77, 2)
    harness.settle()
    assert harness.journal[:] == [(b"anchor", 77, 2)]
    assert Harness(FakeDisk(harness.disk.files()), create=False).journal[:] == [(b"anchor", 77, 2)]


def test_invalid_index_or_term_fails_an_assertion() -> None:
    journal = filled().journal
    with pytest.raises(AssertionError):
        journal.add(b"", journal.last_index + 2, 5)
    with pytest.raises(AssertionError):
        journal.add(b"", journal.last_index + 1, 6)
    with pytest.raises(AssertionError):
        journal.setCurrentTerm(4, None)


def test_close_writes_buffered_records() -> None:
    for in_flight in (False, True):
        harness = filled()
        harness.add(b"one")
        if in_flight:
            harness.journal.flush()
            harness.add(b"two")
        harness.journal.close()
        harness.journal.close()
        harness.runtime.syncer.drain()
        found = Harness(FakeDisk(harness.disk.files()), create=False).journal
        assert found[:] == harness.journal[:]
