"""Storage: piece maps, hashing, part stores, and reading shared files."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.node.init import init_first
from peer.bitfield import indices_of
from peer.download.local_copies import LocalCopy, candidates, copy_pieces
from peer.home.home import Home
from peer.home.identity import Identity, SignIn
from peer.home.state_db import StateDatabase
from peer.manifest import Manifest, StatSignature
from peer.storage import completion
from peer.storage.atomic import rename_new
from peer.storage.completion import move_to_target
from peer.storage.content import Content, SourceChangedError, open_below
from peer.storage.piece_map import PieceMap, PieceMapDamagedError
from peer.storage.scanner import ChangedWhileReadError, Hasher, scan
from peer.storage.verification import same_content
from testkit.peers.manifests import new_store
from trimaran.errors import Exit, TrimaranError


async def manifest_of(path: Path) -> Manifest:
    with ThreadPoolExecutor(2) as executor:
        return await Hasher(scan(path, "sha256"), 2).run(executor)


# --- piece maps -----------------------------------------------------------------------------------


@given(
    pieces=st.integers(1, 70),
    steps=st.lists(
        st.tuples(st.sampled_from(["wrote", "lost", "sync", "failed sync", "kill"]), st.integers(0, 69))
    ),
)
def test_a_piece_map_knows_after_a_kill_which_pieces_were_synced(
    tmp_path_factory: pytest.TempPathFactory, pieces: int, steps: list[tuple[str, int]]
) -> None:
    """Compares the piece map with plain sets, over random steps."""
    path = tmp_path_factory.mktemp("maps") / "map"
    tested = PieceMap.create(path, pieces, [1, 2, 3], file_system="12")
    written: set[int] = set()
    synced: set[int] = set()
    for step, number in steps:
        index = number % pieces
        if step == "wrote":
            tested.add(index)
            written.add(index)
        elif step == "lost":
            tested.remove([index])
            written.discard(index)
            synced.discard(index)
        elif step == "sync":
            tested.sync(lambda: None)
            synced = set(written)
        elif step == "failed sync":
            with pytest.raises(OSError):
                tested.sync(fails)
            written = set(synced)
        else:
            tested.close()
            tested = PieceMap.load(path)
        assert set(indices_of(tested.mask)) == written
        assert set(indices_of(tested.unsynced)) == written - synced
    assert (tested.inodes, tested.file_system) == ([1, 2, 3], "12")
    tested.close()


def fails() -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def test_a_damaged_piece_map_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "map"
    PieceMap.create(path, 100, [7]).close()
    whole = path.read_bytes()
    for bad in (
        b"",
        whole[:20],
        whole[:-1],
        whole + b"x",
        b"x" + whole[1:],
        whole[:50] + b"\x01" + whole[51:],
    ):
        path.write_bytes(bad)
        with pytest.raises(PieceMapDamagedError):
            PieceMap.load(path)


# --- hashing ----------------------------------------------------------------------------------------


async def test_piece_hashes_are_those_of_the_joined_files(tmp_path: Path) -> None:
    root = tmp_path / "boat"
    root.mkdir()
    contents = {f"{number:02}": os.urandom(number * 40_000) for number in range(12)}
    for name, content in contents.items():
        (root / name).write_bytes(content)
    manifest = await manifest_of(root)
    whole = b"".join(contents[name] for name in sorted(contents))
    size = manifest.layout.piece_bytes
    expected = [hashlib.sha256(whole[at : at + size]).digest() for at in range(0, len(whole), size)]
    assert [manifest.digest(index) for index in range(manifest.pieces)] == expected


async def test_a_file_that_changes_while_it_is_hashed_is_refused(tmp_path: Path) -> None:
    source = tmp_path / "file"
    source.write_bytes(os.urandom(1 << 20))
    found = scan(source, "sha256")
    with source.open("ab") as file:
        file.write(b"more")
    with ThreadPoolExecutor(2) as executor, pytest.raises(ChangedWhileReadError):
        await Hasher(found, 2).run(executor)


def test_only_public_links_and_no_special_files_are_shared(tmp_path: Path) -> None:
    root = tmp_path / "boat"
    (root / "in").mkdir(parents=True)
    (root / "in/file").write_bytes(b"inside")
    (root / "inner").symlink_to("in/file")
    assert [entry.path for entry in scan(root, "sha256").layout.files] == ["in/file", "inner"]
    assert scan(root, "sha256").signatures[1].size_bytes == 6

    secret = tmp_path / "secret"
    secret.write_bytes(b"mine")
    secret.chmod(0o600)
    refused = {
        "secret": lambda at: at.symlink_to(secret),
        "nowhere": lambda at: at.symlink_to("missing"),
        "loop": lambda at: at.symlink_to("loop"),
        "folder": lambda at: at.symlink_to(root / "in"),
        "pipe": lambda at: os.mkfifo(at),
        "bad\\name": lambda at: at.write_bytes(b""),
        "nul.txt": lambda at: at.write_bytes(b""),
        "IN": lambda at: at.mkdir(),
    }
    for name, make in refused.items():
        at = root / name
        make(at)
        if name == "IN":
            (at / "x").write_bytes(b"")
        with pytest.raises(TrimaranError) as error:
            scan(root, "sha256")
        assert error.value.exit_code is Exit.USAGE, name
        if name == "IN":
            (at / "x").unlink()
            at.rmdir()
        else:
            at.unlink()
    with socket.socket(socket.AF_UNIX) as bound:
        here = Path.cwd()
        os.chdir(root)  # because the path of a socket must be short
        try:
            bound.bind("sock")
        finally:
            os.chdir(here)
        with pytest.raises(TrimaranError):
            scan(root, "sha256")


def test_keys_and_sessions_are_not_shared(tmp_path: Path) -> None:
    home = Home(tmp_path / "try/ana")
    StateDatabase(home.state_file).close()
    Identity(home, None, insecure=True).set_sign_in(SignIn("ana", "secret", "2030-01-01T00:00:00Z"))
    node = tmp_path / "try/trackers/n1"
    settings = {"node_id": "n1", "http": "127.0.0.1:7000", "raft": "127.0.0.1:7100", "insecure": False}
    folder = init_first(node, settings, {}).folder
    shutil.copytree(node / "operator", tmp_path / "try/trackers/operator")  # as `tracker local` does
    refused = {
        home.folder: home.folder,
        home.key_file: home.key_file,
        home.session_file: home.session_file,
        home.state_file: home.state_file,
        node: node,
        node / "ca": node / "ca",
        folder.ca_key: folder.ca_key,
        folder.operator_key: folder.operator_key,
        tmp_path / "try/trackers/operator": tmp_path / "try/trackers/operator",
        tmp_path / "try/trackers": node,
        tmp_path / "try": home.folder,
    }
    for path, named in refused.items():
        with pytest.raises(TrimaranError) as error:
            scan(path, "sha256")
        assert error.value.exit_code is Exit.USAGE, path
        assert f"'{named}' cannot be shared" in error.value.message, path
    # Other files in such folders may be shared.
    (home.folder / "downloads").mkdir()
    (home.folder / "downloads/peer.key").write_bytes(b"of something else")
    for allowed in (home.folder / "downloads", home.folder / "downloads/peer.key", folder.ca):
        scan(allowed, "sha256")


# --- parts ------------------------------------------------------------------------------------------


async def test_a_wrong_piece_is_not_written(tmp_path: Path) -> None:
    source = tmp_path / "file"
    source.write_bytes(os.urandom(600_000))
    manifest = await manifest_of(source)
    (tmp_path / "maps").mkdir()
    store = new_store(manifest, tmp_path / "out/file", tmp_path / "maps")
    before = store.path.read_bytes()
    assert not store.check_and_write(1, memoryview(b"x" * manifest.layout.piece_length(1)))
    assert store.path.read_bytes() == before
    assert not store.map.has(1)
    for index in (2, 0, 1, 1):
        start = index * manifest.layout.piece_bytes
        piece = source.read_bytes()[start : start + manifest.layout.piece_length(index)]
        assert store.check_and_write(index, memoryview(piece))
    assert not (tmp_path / "out/file").exists()
    move_to_target(store)
    assert (tmp_path / "out/file").read_bytes() == source.read_bytes()
    store.discard()
    assert (tmp_path / "out/file").exists()


async def test_completion_never_replaces_other_content(tmp_path: Path) -> None:
    source = tmp_path / "file"
    source.write_bytes(os.urandom(1000))
    manifest = await manifest_of(source)
    (tmp_path / "maps").mkdir()
    target = tmp_path / "out/file"
    store = new_store(manifest, target, tmp_path / "maps")
    assert store.check_and_write(0, memoryview(source.read_bytes()))
    target.write_bytes(b"somebody else's")
    with pytest.raises(TrimaranError) as refused:
        move_to_target(store)
    assert refused.value.exit_code is Exit.CONFLICT
    assert target.read_bytes() == b"somebody else's"
    target.write_bytes(source.read_bytes())
    assert move_to_target(store)[0][0].size_bytes == 1000
    assert list((tmp_path / "out").iterdir()) == [target]


async def test_an_edit_at_the_last_moment_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user may save a file while its bytes are compared with those of the earlier version."""
    old, new, target, versions = (tmp_path / name for name in ("old", "new", "out/file", "versions"))
    old.write_bytes(b"old")
    new.write_bytes(b"new")
    previous, manifest = await manifest_of(old), await manifest_of(new)
    (tmp_path / "maps").mkdir()
    store = new_store(manifest, target, tmp_path / "maps")
    assert store.check_and_write(0, memoryview(b"new"))
    target.write_bytes(b"old")

    def compare_and_edit(path: Path, compared: Manifest) -> list[StatSignature] | None:
        signatures = same_content(path, compared)
        if compared is previous:
            target.write_bytes(b"mine")
        return signatures

    with monkeypatch.context() as patched:
        patched.setattr(completion, "same_content", compare_and_edit)
        with pytest.raises(TrimaranError, match="you changed it"):
            move_to_target(store, replace=True, previous=previous, versions_folder=versions)
    assert target.read_bytes() == b"mine"
    assert list(versions.iterdir()) == []

    target.write_bytes(b"old")
    _, kept = move_to_target(store, replace=True, previous=previous, versions_folder=versions)
    assert (target.read_bytes(), [kept]) == (b"new", list(versions.iterdir()))


async def test_same_content_compares_names_folders_and_bytes(tmp_path: Path) -> None:
    root = tmp_path / "boat"
    (root / "hollow").mkdir(parents=True)
    (root / "file").write_bytes(b"content")
    manifest = await manifest_of(root)
    assert same_content(root, manifest) is not None
    (root / "more").write_bytes(b"")
    assert same_content(root, manifest) is None
    (root / "more").unlink()
    (root / "hollow").rmdir()
    assert same_content(root, manifest) is None
    (root / "hollow").mkdir()
    (root / "file").write_bytes(b"c0ntent")
    assert same_content(root, manifest) is None
    (root / "file").write_bytes(b"content")
    assert same_content(root, manifest) is not None
    (tmp_path / "link").symlink_to(root)
    assert same_content(tmp_path / "link", manifest) is None


async def test_pieces_are_copied_from_other_files_of_this_peer(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    for root in (old, new):
        root.mkdir()
    for number in range(6):
        content = os.urandom(400_000)
        (old / f"{number}").write_bytes(content)
        (new / f"{number}").write_bytes(b"longer" + content if number == 2 else content)
    before, after = await manifest_of(old), await manifest_of(new)
    (tmp_path / "maps").mkdir()
    store = new_store(after, tmp_path / "out", tmp_path / "maps")
    content = Content(old, before.layout, scan(old, "sha256").signatures)
    found: list[int] = []
    copied = copy_pieces(store, [LocalCopy(before, content, is_version=True)], found.append, lambda: False)
    assert copied >= after.size_bytes - 3 * after.layout.piece_bytes
    assert store.verify() == []
    stranger = [index for index, _, _ in candidates(after, [LocalCopy(before, content, is_version=False)])]
    assert set(stranger) < set(found)
    store.discard()
    assert not store.path.exists()


def test_nothing_is_opened_through_a_link(tmp_path: Path) -> None:
    (tmp_path / "part").mkdir()
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/file").write_bytes(b"x")
    (tmp_path / "part/folder").symlink_to(tmp_path / "outside")
    (tmp_path / "part/file").symlink_to(tmp_path / "outside/file")
    root = os.open(tmp_path / "part", os.O_RDONLY | os.O_DIRECTORY)
    for path in ("folder/file", "file", "folder/new"):
        with pytest.raises(OSError):
            open_below(root, path, os.O_RDWR | os.O_CREAT, make_folders=True)
    os.close(root)
    assert (tmp_path / "outside/file").read_bytes() == b"x"
    assert len(list((tmp_path / "outside").iterdir())) == 1


def test_rename_new_refuses_an_existing_name(tmp_path: Path) -> None:
    for kind in ("file", "folder"):
        source, target = tmp_path / f"{kind}-source", tmp_path / f"{kind}-target"
        if kind == "file":
            source.write_bytes(b"new")
            target.write_bytes(b"old")
        else:
            source.mkdir()
            target.mkdir()
        with pytest.raises(FileExistsError):
            rename_new(source, target)
        assert source.exists()


@pytest.mark.parametrize(
    ("code", "raised"),
    [(code, SourceChangedError) for code in (errno.ENOENT, errno.EACCES, errno.ELOOP, errno.ESTALE)]
    + [(code, OSError) for code in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO)],
)
def test_only_errors_of_the_file_itself_mean_that_it_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, raised: type[Exception]
) -> None:
    (tmp_path / "file").write_bytes(b"x")
    found = scan(tmp_path / "file", "sha256")
    content = Content(found.path, found.layout, found.signatures)

    def refuse(*_: object) -> int:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(raised):
        content.open(0)
