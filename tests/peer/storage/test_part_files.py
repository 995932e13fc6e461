"""The files of an unfinished download, after kills, power failures and changes by other programs."""

from __future__ import annotations

import os
import struct
import zlib
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.manifest import FileEntry, Layout
from peer.storage import part_files as parts
from peer.storage.completion import move_to_target
from peer.storage.part_store import PartStore
from peer.storage.piece_map import PieceMap
from testkit.peers.manifests import new_store, random_folder
from trimaran.errors import TrimaranError

PIECE = 256 << 10


@given(
    sizes=st.lists(st.sampled_from([0, 1, 4096, 100_000, 262_144, 700_000]), min_size=1, max_size=9),
    steps=st.lists(st.tuples(st.sampled_from(["write", "kill", "replace", "stray"]), st.integers(0, 40))),
)
def test_a_folder_survives_kills_and_changes_by_other_programs(
    tmp_path_factory: pytest.TempPathFactory, sizes: list[int], steps: list[tuple[str, int]]
) -> None:
    """Only pieces in files that another program replaced are lost, and in the end every byte is right."""
    folder = tmp_path_factory.mktemp("part")
    (folder / "maps").mkdir()
    manifest, data = random_folder(sizes, len(steps))
    layout = manifest.layout
    with (
        mock.patch.object(parts, "RESERVE_BYTES_MIN", 500_000),
    ):
        store = new_store(manifest, folder / "whole", folder / "maps")
        held: set[int] = set()

        def write(index: int) -> None:
            piece = memoryview(bytearray(data[index * PIECE : (index + 1) * PIECE]))
            assert store.check_and_write(index, piece)
            held.add(index)

        for step, number in steps:
            if step == "write" and layout.pieces:
                write(number % layout.pieces)
                continue
            file_index = number % len(layout.files)
            path = store.path / layout.files[file_index].path
            store.close()
            if step == "replace" and path.exists():
                path.rename(folder / "away")  # so that its inode is not used again
                path.write_bytes(bytes(layout.files[file_index].size_bytes))
                held -= set(layout.pieces_of_file(file_index))
            elif step == "stray" and not path.exists():
                path.parent.mkdir(exist_ok=True)
                path.symlink_to(folder / "elsewhere")
            found = PartStore.resume(manifest, store.path, store.target, store.map.path)
            assert found is not None
            store = found
            (folder / "away").unlink(missing_ok=True)
            assert {index for index in range(layout.pieces) if store.map.has(index)} == held
            assert store.verify() == []
        for index in range(layout.pieces):
            write(index)
        move_to_target(store)
        store.close()
    whole = folder / "whole"
    assert b"".join((whole / entry.path).read_bytes() for entry in layout.files) == data
    assert (whole / "hollow").is_dir()
    assert [os.access(whole / entry.path, os.X_OK) for entry in layout.files] == [
        entry.executable for entry in layout.files
    ]
    assert not (folder / "elsewhere").exists()


def test_small_files_are_made_when_their_first_bytes_arrive(tmp_path: Path) -> None:
    (tmp_path / "maps").mkdir()
    manifest, data = random_folder([100_000] * 9 + [1 << 20], 1)
    store = new_store(manifest, tmp_path / "whole", tmp_path / "maps")
    made = [path for path in store.path.rglob("*") if path.is_file()]
    assert [path.stat().st_size for path in made] == [1 << 20], "room is reserved for what is large"
    assert store.check_and_write(0, memoryview(data[:PIECE]))
    assert len([path for path in store.path.rglob("*") if path.is_file()]) > len(made)
    store.discard()


def test_a_part_that_cannot_be_read_now_is_not_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "maps").mkdir()
    manifest, data = random_folder([100_000] * 9, 1)
    store = new_store(manifest, tmp_path / "whole", tmp_path / "maps")
    assert store.check_and_write(0, memoryview(data[:PIECE]))
    store.close()

    def refused(*_: object, **__: object) -> int:
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as patched:
        patched.setattr("peer.storage.content.os.open", refused)
        with pytest.raises(TrimaranError, match="Too many open files"):
            PartStore.resume(manifest, store.path, store.target, store.map.path)
    found = PartStore.resume(manifest, store.path, store.target, store.map.path)
    assert found is not None
    assert found.map.has(0)
    found.close()


def test_a_piece_map_of_an_earlier_version_is_read(tmp_path: Path) -> None:
    """Its CRC covers all inodes. Only its synced pieces count."""
    held = bytes([0b10100000])
    head = struct.pack(">8s36sIII", b"TRIMAP1\n", b"an id of the start of the machine", 8, 2, 0)
    inodes = struct.pack(">3Q", 7, 8, 9)
    crc = zlib.crc32(inodes, zlib.crc32(head[:-4]))
    (tmp_path / "map").write_bytes(head[:-4] + struct.pack(">I", crc) + inodes + b"\xff" + held)
    found = PieceMap.load(tmp_path / "map")
    assert [index for index in range(8) if found.has(index)] == [0, 2]
    found.set_inodes({2: 10})
    found.close()
    again = PieceMap.load(tmp_path / "map")
    assert again.inodes == [7, 8, 10]
    again.close()


def test_names_in_a_small_folder_survive_a_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """POSIX guarantees a file's name only after its folder was synced."""
    synced: set[int] = set()
    sync = os.fsync

    def noted(descriptor: int) -> None:
        sync(descriptor)
        synced.add(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fsync", noted)
    (tmp_path / "maps").mkdir()
    manifest, data = random_folder([100_000] * 2, 1)
    store = new_store(manifest, tmp_path / "whole", tmp_path / "maps")
    assert store.check_and_write(0, memoryview(data))
    move_to_target(store)
    store.close()
    folders = [tmp_path, *(tmp_path / "whole" / name for name in (".", "0", "1", "hollow"))]
    assert {folder.stat().st_ino for folder in folders} <= synced


def test_pieces_of_a_file_whose_inode_was_not_saved_count_as_missing(tmp_path: Path) -> None:
    """A power failure came after the bits of the pieces reached the disk, and before the inode of their file did."""
    (tmp_path / "maps").mkdir()
    manifest, data = random_folder([PIECE] * 2, 1)
    store = new_store(manifest, tmp_path / "whole", tmp_path / "maps")
    for index in range(2):
        assert store.check_and_write(index, memoryview(data[index * PIECE : (index + 1) * PIECE]))
    store.sync()
    store.map.set_inodes({2: 0})
    store.close()
    again = PartStore.resume(manifest, store.path, store.target, store.map.path)
    assert again is not None
    assert [again.map.has(index) for index in range(2)] == [True, False]
    again.discard()


def test_a_folder_put_in_the_place_of_a_download_keeps_its_modes_and_gets_no_bytes(tmp_path: Path) -> None:
    """In a folder in which others may write, another user can rename the download, and put links to private folders in
    its place."""
    (tmp_path / "maps").mkdir()
    private = tmp_path / "private"
    private.mkdir(mode=0o700)
    manifest, data = random_folder([100_000, 0, 0], 1)
    store = new_store(manifest, tmp_path / "whole", tmp_path / "maps")
    store.path.rename(tmp_path / "away")
    store.path.mkdir(mode=0o700)
    for name in ("0", "1", "hollow", "other"):
        (store.path / name).symlink_to(private)
    assert store.check_and_write(0, memoryview(bytearray(data)))
    with pytest.raises((TrimaranError, OSError)):
        move_to_target(store)
    store.close()
    assert private.stat().st_mode & 0o777 == 0o700
    assert list(private.iterdir()) == []
    assert (tmp_path / "away/0/00").read_bytes() == data


@pytest.mark.parametrize("sizes", [[], [100_000]])
def test_what_another_program_puts_under_the_final_name_is_not_called_complete(
    tmp_path: Path, sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "maps").mkdir()
    manifest, data = random_folder(sizes, 1)
    store = new_store(manifest, tmp_path / "whole", tmp_path / "maps")
    if sizes:
        assert store.check_and_write(0, memoryview(bytearray(data)))

    def rename_another(source: Path, target: Path) -> None:
        source.rename(tmp_path / "away")
        target.mkdir()

    monkeypatch.setattr("peer.storage.completion.rename_new", rename_another)
    with pytest.raises(TrimaranError) as refused:
        move_to_target(store)
    assert refused.value.code == "target-replaced"
    store.close()


def test_large_pieces_are_written_from_aligned_and_other_memory(tmp_path: Path) -> None:
    piece_bytes = 2 << 20
    data = os.urandom(2 * piece_bytes + 77)
    layout = Layout("file", "sha256", piece_bytes, (FileEntry("", len(data), False),), ())
    parts.make_part(tmp_path / "part", layout, 0, 0o022)
    part = parts.PartFile(tmp_path / "part", layout, 0o022)
    aligned = parts.piece_buffer(piece_bytes)
    aligned[:] = data[:piece_bytes]
    part.write(2, memoryview(data)[2 * piece_bytes :])
    part.write(0, aligned)
    part.write(1, memoryview(data)[piece_bytes : 2 * piece_bytes])
    part.close()
    assert (tmp_path / "part").read_bytes() == data
