"""The log's hash chain: equal logs have equal hashes wherever they start, and different logs do not."""

from cluster.raft.storage.running_hash import WINDOW, RunningHash

Log = list[tuple[bytes, int, int]]


def log_of(first: int, last: int, other: int = 0) -> Log:
    return [(b"other" if index == other else b"%d" % index, index, 1) for index in range(first, last + 1)]


def test_hash_reflects_an_earlier_difference() -> None:
    one, another = RunningHash(log_of(1, 20)), RunningHash(log_of(1, 20, other=7))
    assert one.at(5) == another.at(5) != 0
    assert one.at(6) != another.at(6)
    assert one.at(19) != another.at(19)


def test_log_after_a_snapshot_has_hashes_from_the_next_window() -> None:
    whole = RunningHash(log_of(1, 2 * WINDOW))
    late = RunningHash([(b"", 100, 1), *log_of(101, 2 * WINDOW)])
    assert late.at(0) == late.at(WINDOW - 101) == 0
    assert late.at(WINDOW - 100) == whole.at(WINDOW - 1) != 0
    assert late.at(WINDOW) == whole.at(WINDOW + 99)


def test_overwritten_entries_are_rehashed() -> None:
    log = log_of(1, 20)
    hashes = RunningHash(log)
    before = hashes.at(19)
    del log[10:]
    hashes.truncate(10)
    log += log_of(11, 20, other=12)
    assert hashes.at(19) != before
    del log[:5]
    hashes.compact(5)
    assert hashes.at(14) == RunningHash(log_of(1, 20, other=12)).at(19)
