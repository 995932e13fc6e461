"""A short form of `make campaign NAME=downloads`, and proof that it detects injected bugs."""

from __future__ import annotations

import os

import pytest

from chaos_tests.downloads.campaign import Violation, run_seeds
from chaos_tests.downloads.unreliable_disk import UnreliableDisk
from peer.storage.staging import Staging
from peer.storage.updates import updater
from trimaran.system.entries import DirEntryRef


def test_downloads_survive_an_unreliable_disk() -> None:
    run_seeds(range(25))


def overwrite(new: DirEntryRef, old: DirEntryRef) -> bool:
    """Pretend to exchange two entries, but lose the old one."""
    os.rename(new.name, old.name, src_dir_fd=new.folder, dst_dir_fd=old.folder)
    return True


DEFECTS = {
    "chunks are not hashed again": (
        Staging,
        "_rehash",
        lambda staging, entry, _: bytearray(len(staging._chunks(entry))),
    ),
    "all chunks are fetched again": (
        Staging,
        "_rehash",
        lambda staging, entry, _: bytearray([1] * len(staging._chunks(entry))),
    ),
    "nothing is synced": (Staging, "sync", lambda _: None),
    "the cache is trusted after a failed sync": (UnreliableDisk, "_drop_cache", lambda *_: None),
    "the old file is overwritten": (updater, "exchange", overwrite),
}


@pytest.mark.parametrize("defect", DEFECTS)
def test_the_campaign_finds_a_defect(monkeypatch: pytest.MonkeyPatch, defect: str) -> None:
    monkeypatch.setattr(*DEFECTS[defect])
    with pytest.raises(Violation):
        run_seeds(range(100))
