"""What the digests of withdrawn content reveal, and how often they make a device run Argon2."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from argon2.low_level import hash_secret_raw

from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest
from peer.storage import withdrawn
from peer.storage.withdrawn import STRONG_DIGESTS_MAX, WithdrawnContent, digests_of
from state_machine.schema.withdrawals import Withdrawal
from trimaran.chunks import blake3_digest

GROUP = GroupKey("boats", 7)


def file(content: bytes) -> FileEntry:
    return FileEntry(content.hex() or "empty", len(content), blake3_digest(content))


def record(*files: FileEntry, **more: Any) -> Withdrawal:
    fields = {"digests": b"".join(digests_of(GROUP, files)), "is_enforced": True} | more
    return Withdrawal(file_id=1, revision=10, actor="ana", **fields)


@pytest.fixture
def memory_costs(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """The memory in KiB that each run of Argon2 has asked for. The runs themselves are cheap."""
    costs: list[int] = []

    def run(secret: bytes, salt: bytes, _passes: int, memory_kib: int, *others: Any) -> bytes:
        costs.append(memory_kib)
        return hash_secret_raw(secret, salt, 1, 8, *others)

    monkeypatch.setattr(withdrawn, "hash_secret_raw", run)
    withdrawn._digest.cache_clear()
    yield costs
    withdrawn._digest.cache_clear()


def test_the_digest_of_a_content_never_changes() -> None:
    assert digests_of(GROUP, [file(b"hunter2")])[0].hex() == "000000071500fb2b4373372a4bba8100"


def test_a_guess_of_a_short_secret_often_costs_a_password_hash(memory_costs: list[int]) -> None:
    content = WithdrawnContent(GROUP, [record(file(b"secret-9999"))])
    guesses = [file(b"secret-%04d" % number) for number in range(10_000)]
    assert content.files_in(Manifest.of("folder", guesses)) == [file(b"secret-9999")]
    assert 100 < len(memory_costs) < 220 and min(memory_costs) >= 19_456


def test_other_sizes_cost_nothing_and_a_large_withdrawal_is_bounded(memory_costs: list[int]) -> None:
    files = [file(b"%d" % number) for number in range(2_000)]
    content = WithdrawnContent(GROUP, [record(*files, file(b""))])
    assert sum(cost > 1024 for cost in memory_costs) == STRONG_DIGESTS_MAX
    memory_costs.clear()
    others = [file(b"other %d" % number) for number in range(2_000)]
    assert len(content.blocked_in(Manifest.of("folder", [*files, *others, file(b"")]))) == len(files)
    assert len(memory_costs) < len(files)


@pytest.mark.usefixtures("memory_costs")
def test_a_copy_from_before_a_withdrawal_stays_blocked_after_a_readmission() -> None:
    secret = file(b"hunter2")
    content = WithdrawnContent(GROUP, [record(readmitted=record(secret).digests)])
    assert not content.digests(secret.file_hash, secret.size_bytes)
    blocks = [content.blocks(secret.file_hash, secret.size_bytes, since=since) for since in (None, 9, 10)]
    assert blocks == [False, True, False]


@pytest.mark.usefixtures("memory_costs")
def test_a_withdrawal_without_enforcement_blocks_nothing() -> None:
    secret = file(b"hunter2")
    content = WithdrawnContent(GROUP, [record(secret, is_enforced=False), record(digests=b"\xff" * 16)])
    assert content.digests(secret.file_hash, secret.size_bytes)
    assert not content.blocks(secret.file_hash, secret.size_bytes)


@pytest.mark.usefixtures("memory_costs")
@pytest.mark.parametrize(
    ("is_enforced", "has_unread", "version_id", "applies"),
    [(True, True, 6, True), (False, False, 6, True), (False, True, 4, True), (False, True, 6, False)],
)
def test_an_uncertain_record_takes_no_files_from_a_later_version(
    is_enforced: bool, has_unread: bool, version_id: int, applies: bool
) -> None:
    withdrawal = record(file(b"plan"), is_enforced=is_enforced, has_unread=has_unread, version_id=5)
    found = WithdrawnContent(GROUP, [withdrawal]).files_in(
        Manifest.of("folder", [file(b"plan")]), version_id=version_id
    )
    assert bool(found) == applies
