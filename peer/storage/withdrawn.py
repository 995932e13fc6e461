"""Recognizes a share's withdrawn content by its digests. Whatever takes a file hash blocks, and may run in any thread.

Every member can read the digests, so they must not confirm a guess of a short secret cheaply. A digest has two parts:

- The *prefilter* is the size and a few bits of the file hash. Nearly every other file fails it, at the cost of a lookup.
- The rest is an Argon2id hash of the file hash, salted with the group. The prefilter of a short file has only 6 bits of
  the hash, so a guesser still pays for every 64th guess.

A withdrawal of 20,000 files cannot afford the full cost for each, and neither can the devices that have them. Only its
`STRONG_DIGESTS_MAX` smallest files get that, and the others a hundredth.

A listed version can have *blocked* files, whose content was withdrawn with enforcement. No device serves or waits for
them, and the version counts as whole without them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from argon2.low_level import Type, hash_secret_raw

from peer.home.records import GroupKey
from peer.manifest import FileEntry, Manifest, Page
from state_machine.limits import DIGEST_BYTES
from state_machine.schema.withdrawals import Withdrawal, split_digests

STRONG_DIGESTS_MAX: Final = 100
SHORT_BYTES_MAX: Final = 4 << 10
# The memory in KiB and the passes of Argon2id, by the digest's last byte. The first cost is OWASP's for passwords.
COSTS: Final = ((19_456, 2), (256, 1))
_PREFILTER_BYTES: Final = 6
_PROGRESS_DIGESTS: Final = 50
_HASHES_CACHED: Final = 1 << 16


def _prefilter(file_hash: bytes, size_bytes: int) -> bytes:
    bits = bytes((file_hash[0] >> 2, 0)) if size_bytes <= SHORT_BYTES_MAX else file_hash[:2]
    return (size_bytes % (1 << 32)).to_bytes(4) + bits


@lru_cache(_HASHES_CACHED)
def _digest(group: GroupKey, file_hash: bytes, size_bytes: int, cost: int) -> bytes:
    memory_kib, passes = COSTS[cost]
    salt, length = f"trimaran withdrawal {group}".encode(), DIGEST_BYTES - _PREFILTER_BYTES - 1
    hashed = hash_secret_raw(file_hash, salt, passes, memory_kib, 1, length, Type.ID)
    return _prefilter(file_hash, size_bytes) + hashed + bytes((cost,))


def digests_of(
    group: GroupKey, files: Iterable[FileEntry], on_progress: Callable[[int, int], object] = lambda *_: None
) -> list[bytes]:
    """Return a digest for each distinct content of the files, smallest first. Empty content gets none."""
    contents = sorted({(file.size_bytes, file.file_hash) for file in files if file.size_bytes})
    digests = []
    for rank, (size_bytes, file_hash) in enumerate(contents, 1):
        digests.append(_digest(group, file_hash, size_bytes, cost=int(rank > STRONG_DIGESTS_MAX)))
        if rank % _PROGRESS_DIGESTS == 0:
            on_progress(rank, len(contents))
    return digests


class _Match(NamedTuple):
    digest: bytes
    withdrawal: Withdrawal
    is_readmitted: bool

    def blocks(self, since: int | None) -> bool:
        is_missed = since is not None and self.withdrawal.revision > since
        return self.withdrawal.is_enforced and (is_missed or not self.is_readmitted)


class WithdrawnContent:
    """The withdrawals of one share. It is immutable, apart from a cache.

    Any editor can readmit content by its hash alone. A copy from before the withdrawal must therefore stay blocked, or
    that editor would get it back. `since` is the revision from which such a copy dates.
    """

    def __init__(self, group: GroupKey, withdrawals: Iterable[Withdrawal] = ()) -> None:
        self._group = group
        self.withdrawals = tuple(withdrawals)
        self.is_enforced = any(withdrawal.is_enforced for withdrawal in self.withdrawals)
        self._by_prefilter: dict[bytes, list[_Match]] = {}
        for withdrawal in self.withdrawals:
            for digests, is_readmitted in ((withdrawal.digests, False), (withdrawal.readmitted, True)):
                for digest in split_digests(digests):
                    if digest[-1] < len(COSTS):
                        match = _Match(digest, withdrawal, is_readmitted)
                        self._by_prefilter.setdefault(digest[:_PREFILTER_BYTES], []).append(match)
        self._sizes = {int.from_bytes(prefilter[:4]) for prefilter in self._by_prefilter}
        self._by_page: WeakKeyDictionary[Page, list[tuple[FileEntry, list[_Match]]]] = WeakKeyDictionary()

    def _matches(self, file_hash: bytes, size_bytes: int) -> list[_Match]:
        candidates = self._by_prefilter.get(_prefilter(file_hash, size_bytes), ()) if size_bytes else ()
        return [
            match
            for match in candidates
            if match.digest == _digest(self._group, file_hash, size_bytes, cost=match.digest[-1])
        ]

    def _in_pages(self, pages: Iterable[Page]) -> Iterator[tuple[FileEntry, list[_Match]]]:
        for page in pages if self._sizes else ():
            if (found := self._by_page.get(page)) is None:
                may_match = any(size_bytes % (1 << 32) in self._sizes for size_bytes in page.sizes)
                files = page.entries.files if may_match else ()
                pairs = ((file, self._matches(file.file_hash, file.size_bytes)) for file in files)
                found = self._by_page[page] = [(file, matches) for file, matches in pairs if matches]
            yield from found

    def digests(self, file_hash: bytes, size_bytes: int) -> set[bytes]:
        """Return the digests under which content is withdrawn. Without any, it may be published."""
        return {match.digest for match in self._matches(file_hash, size_bytes) if not match.is_readmitted}

    def latest_revision(self, file_hash: bytes, size_bytes: int) -> int:
        """Return when content was last withdrawn, or 0. A readmission is one editor's word, and no other user's consent."""
        return max((match.withdrawal.revision for match in self._matches(file_hash, size_bytes)), default=0)

    def files_in(self, manifest: Manifest, *, version_id: int = 0) -> list[FileEntry]:
        """Return the files whose content is withdrawn, with or without enforcement.

        Pass the `version_id` from which they come, unless that was withdrawn too. If the author of an unenforced withdrawal
        could not read every version, the record may cover the files of a later one by mistake, and does not apply.
        """

        def applies(match: _Match) -> bool:
            record = match.withdrawal
            is_spared = record.has_unread and not record.is_enforced and record.version_id < version_id
            return not (match.is_readmitted or is_spared)

        return [file for file, matches in self._in_pages(manifest.pages) if any(map(applies, matches))]

    def blocks(self, file_hash: bytes, size_bytes: int | None, *, since: int | None = None) -> bool:
        """Whether content must not be served. Content of an unknown size cannot be cleared."""
        if size_bytes is None or not self.is_enforced:
            return self.is_enforced
        return any(match.blocks(since) for match in self._matches(file_hash, size_bytes))

    def blocked_in(self, manifest: Manifest, *, since: int | None = None) -> list[FileEntry]:
        found = self._in_pages(manifest.pages if self.is_enforced else ())
        return [file for file, matches in found if any(match.blocks(since) for match in matches)]

    def blocked_hashes(self, manifest: Manifest, *, since: int | None = None) -> set[bytes]:
        return {file.file_hash for file in self.blocked_in(manifest, since=since)}

    def without_blocked(self, manifest: Manifest) -> Manifest:
        """Return a folder's manifest without its blocked files, and the same object if it has none or is no folder."""
        blocked = self.blocked_in(manifest) if manifest.kind == "folder" else []
        if not blocked:
            return manifest
        return manifest.edited(dict.fromkeys(file.path for file in blocked), manifest.busy)
