"""The history store: deduplication, the budget, and faults at every system call."""

from __future__ import annotations

import errno
import os
import random
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from peer.home.records import GroupKey
from peer.storage.history import History
from peer.storage.plan import Policy
from peer.storage.rows import ContentScope, TrashReason, TrashRow
from peer.storage.trash import TRASH, Origin, Trash, as_snapshot
from testkit.files import write
from testkit.peers.manifests import Shared, write_content
from testkit.peers.receiver import CREW, Killed, Receiver, before_each_call, kill_at

pytestmark = pytest.mark.skipif(
    sys.platform != "linux", reason="optional: files are absorbed at once only on Linux"
)


def blob(seed: int, size_bytes: int = 40_000) -> bytes:
    return random.Random(seed).randbytes(size_bytes)


def update(ben: Receiver, **files: bytes) -> None:
    """Receive a version, and absorb what it replaces."""
    ben.now += 1
    ben.get(files)
    ben.history.absorb(ben.trash.rows())


def serves(ben: Receiver, data: bytes, group: GroupKey = CREW) -> bool:
    return ben.store.read_range(group, Shared({"file": data}).manifest.files[0], 0, len(data)) == data


def snapshots(ben: Receiver) -> list[TrashRow]:
    """Return a new snapshot of each current file, for `History.capture`."""
    origin = Origin(CREW, 0, "boat", ben.store.home.folder, version=1)
    rows = ben.store.index.rows(ben.copy).items()
    return [as_snapshot(origin.entry(path, row.signature), row.content) for path, row in rows if row.is_file]


def stored_bytes(ben: Receiver) -> int:
    """Return the size of the files in the history store and in the trash."""
    folders = ben.store.history_chunks.folder, ben.copy.parent / TRASH
    return sum(path.stat().st_size for folder in folders for path in folder.glob("*"))


def test_appends_cost_only_the_changed_chunks(ben: Receiver) -> None:
    versions = [blob(0, 4 << 20) + b"line\n" * lines for lines in range(8)]
    for data in versions:
        update(ben, mailbox=data)
    assert stored_bytes(ben) <= ben.history.used_bytes < 6 << 20
    assert all(serves(ben, data) for data in versions)


def test_an_absorbed_file_is_restored_with_its_mode_and_time(ben: Receiver, tmp_path: Path) -> None:
    update(ben, file=blob(0, 300_000))
    (ben.target / "file").chmod(0o400)
    before = (ben.target / "file").stat()
    update(ben, file=b"new")
    (row,) = ben.trash.rows()
    assert row.is_chunked
    ben.trash.restore(row, tmp_path, "back")
    after = (tmp_path / "back").stat()
    assert (tmp_path / "back").read_bytes() == blob(0, 300_000)
    assert (after.st_mode, after.st_mtime_ns) == (before.st_mode, before.st_mtime_ns)


def test_content_is_served_only_to_its_group_and_until_it_is_withdrawn(ben: Receiver) -> None:
    update(ben, file=b"secret")
    update(ben, file=b"new")
    assert serves(ben, b"secret") and not serves(ben, b"secret", GroupKey("crew", 2))
    ben.store.index.set_scope(CREW, 0, [ben.trash.rows()[0].content], ContentScope.WITHDRAWN)
    assert not serves(ben, b"secret")


def test_autosaves_do_not_evict_the_only_earlier_version_of_another_file(ben: Receiver) -> None:
    ben.history.configured_bytes = 200_000
    update(ben, thesis=blob(100))
    for save in range(20):
        update(ben, thesis=b"spoiled", notes=blob(save))
        assert stored_bytes(ben) <= 200_000
    assert serves(ben, blob(100)) and serves(ben, blob(18))


def test_snapshots_of_new_files_do_not_evict_earlier_versions(ben: Receiver) -> None:
    ben.history.configured_bytes = 200_000
    for save in range(3):
        update(ben, notes=blob(save))
    update(ben, notes=b"last", **{f"photo{number}": blob(number) for number in range(10, 20)})
    photos = [row for row in snapshots(ben) if "photo" in row.path]
    assert len(ben.history.capture(photos).no_room) == len(photos) - 1
    assert all(serves(ben, blob(save)) for save in range(3))


def test_content_that_no_version_needs_is_evicted_first(ben: Receiver) -> None:
    for save in range(4):
        update(ben, file=blob(save))
    *needed, pruned = ben.trash.rows()
    ben.store.index.set_scope(CREW, 0, [pruned.content], ContentScope.WITHDRAWN)
    ben.store.index.release_withdrawn(CREW, 0)
    assert ben.history.make_room([], 30_000, frees_home=True) == 0
    assert (ben.trash.rows(), stored_bytes(ben)) == (needed, 80_000)


def test_nothing_is_evicted_in_vain_or_if_a_download_wants_it(ben: Receiver) -> None:
    update(ben, file=blob(0))
    update(ben, file=b"new")
    assert ben.history.make_room([], 100_000, frees_home=True) > 0
    ben.store.pinned_lists[1] = {ben.trash.rows()[0].content}
    assert ben.history.make_room([], 1, frees_home=True) > 0
    assert serves(ben, blob(0))


def test_a_file_too_large_for_the_budget_keeps_one_earlier_version_and_is_absorbed_once_the_budget_grows(
    ben: Receiver,
) -> None:
    ben.history.configured_bytes = 50_000
    for save in range(4):
        update(ben, file=blob(save))
    assert ben.trashed() == [blob(2)]
    ben.history.configured_bytes = 500_000
    ben.history.absorb(ben.trash.rows())
    assert ben.trash.rows()[0].is_chunked and serves(ben, blob(2))


@pytest.mark.parametrize("is_own", [False, True])
def test_a_deletion_larger_than_the_budget_can_be_undone_while_the_disk_has_space(
    ben: Receiver, is_own: bool
) -> None:
    ben.history.configured_bytes = 200_000
    photos = {f"photo{number}": blob(number) for number in range(10)}
    update(ben, **photos)
    rows = ben.store.index.rows(ben.copy)
    ben.store.index.apply_row_changes(
        ben.copy, {path: replace(row, is_published=is_own) for path, row in rows.items()}
    )
    while photos:
        photos.popitem()
        update(ben, **photos)
    assert ben.history.used_bytes <= 200_000
    assert all(serves(ben, blob(number)) for number in range(10))


def test_a_full_store_absorbs_the_last_state_that_this_device_published(ben: Receiver) -> None:
    ben.history.configured_bytes = 200_000
    for save in range(10):
        update(ben, thesis=blob(100), notes=blob(save))
    path = "boat/thesis"
    published = replace(ben.store.index.rows(ben.copy)[path], is_published=True)
    ben.store.index.apply_row_changes(ben.copy, {path: published})
    ben.get({"thesis": b"spoiled", "notes": blob(9)})
    # Before the file is absorbed, a flood of versions makes the trackers prune the one that had it.
    ben.store.index.set_scope(CREW, 0, [published.content], ContentScope.WITHDRAWN)
    ben.store.index.release_withdrawn(CREW, 0)
    ben.history.absorb(ben.trash.rows())
    assert published.content in {row.content for row in ben.trash.rows()}


@pytest.mark.parametrize("is_absorbed", [False, True])
def test_deleted_content_is_not_offered_although_its_row_cannot_be_deleted(
    ben: Receiver, is_absorbed: bool
) -> None:
    ben.get({"file": blob(0)})
    ben.get({"file": b"new"})
    if is_absorbed:
        ben.history.absorb(ben.trash.rows())
    old, rows = Shared({"file": blob(0)}).manifest, ben.trash.rows()
    assert ben.store.available_pieces(CREW, old) == (1, True)
    trash = Trash(ben.store, on_deleted := Mock())

    def deny_writes(action: int, _table: object, _column: object, database: object, _trigger: object) -> int:
        is_write = action in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_DELETE)
        return sqlite3.SQLITE_DENY if is_write and database == "main" else sqlite3.SQLITE_OK

    ben.database.connection.set_authorizer(deny_writes)
    with pytest.raises(sqlite3.DatabaseError):
        History(ben.store, trash, configured_bytes=1).collect() if is_absorbed else trash.delete(rows)
    assert stored_bytes(ben) == 0
    assert ben.store.available_pieces(CREW, old) == (0, False)
    on_deleted.assert_called_once_with(rows)


def test_a_collection_leaves_the_files_of_a_user_who_chose_an_existing_folder_as_the_home(
    ben: Receiver,
) -> None:
    own = write(ben.store.history_chunks.folder, {"rome.txt": "an essay"})
    ben.history.collect()
    assert (own / "rome.txt").exists()


def test_a_file_that_is_open_for_writing_is_neither_absorbed_nor_evicted(ben: Receiver) -> None:
    update(ben, file=b"old")
    with (ben.target / "file").open("ab") as file:
        update(ben, file=b"new")
        assert ben.history.make_room(ben.trash.rows(), 1, frees_home=True)
        file.write(b" and mine")
    ben.history.absorb(ben.trash.rows())
    assert ben.trashed() == [b"old and mine"]


def test_an_edit_that_keeps_size_and_time_is_not_absorbed(ben: Receiver) -> None:
    ben.get({"file": b"old"})
    ben.get({"file": b"new"})
    (path,), (row,) = (ben.copy.parent / TRASH).iterdir(), ben.trash.rows()
    path.write_bytes(b"own")
    os.utime(path, ns=(row.mtime_ns, row.mtime_ns))
    ben.history.absorb([row])
    assert (ben.trashed(), ben.trash.rows()[0].reason) == ([b"own"], TrashReason.CHANGED)


def test_a_damaged_chunk_is_repaired_and_a_lost_one_ends_its_entries(ben: Receiver) -> None:
    update(ben, one=b"old", two=b"old")
    update(ben, one=b"new", two=b"old")
    (chunk,) = ben.store.history_chunks.folder.iterdir()
    chunk.write_bytes(b"bad")
    update(ben, one=b"new", two=b"new")
    assert serves(ben, b"old")
    chunk.unlink()
    ben.history.collect()
    assert (ben.trash.rows(), ben.history.used_bytes) == ([], 0)


def fill_disk_at(number: int) -> Callable[[int], None]:
    def hook(calls: int) -> None:
        if calls == number:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    return hook


@pytest.mark.parametrize("fault_at", [kill_at, fill_disk_at])
def test_a_fault_in_any_operation_loses_nothing(
    tmp_path: Path, fault_at: Callable[[int], Callable[[int], None]]
) -> None:
    old, current = blob(0, 150_000), {"file": blob(1), "notes": b"new", "other": blob(2)}

    def run(ben: Receiver, number: int) -> bool:
        """Check a fault before one call, and return whether the operations made that many calls."""
        ben.get({"file": old, "notes": b"theirs"})
        write_content(ben.target, {"notes": b"my edit"})
        ben.get(current, Policy.REPLACE)
        files = snapshots(ben)
        calls = []

        def hook(call: int) -> None:
            calls.append(call)
            fault_at(number)(call)

        with suppress(Killed, OSError), before_each_call(hook):
            ben.history.capture(files)
            ben.history.absorb(ben.trash.rows())
            ben.history.collect()
            if number not in calls:  # Otherwise there may be no snapshot to evict.
                ben.history.make_room(ben.trash.rows(), 1, frees_home=True)
        assert serves(ben, old)

        ben.trash = Trash(ben.store, lambda _: None)
        ben.history = History(ben.store, ben.trash)
        ben.history.collect()
        ben.history.absorb(ben.trash.rows())
        assert ben.content() == current and serves(ben, old)
        assert [path.read_bytes() for path in (ben.copy.parent / TRASH).iterdir()] == [b"my edit"]
        assert stored_bytes(ben) <= ben.history.used_bytes
        return number in calls

    for number in count():
        with closing(Receiver(tmp_path / str(number))) as ben:
            if not run(ben, number):
                break
    assert number >= 15
