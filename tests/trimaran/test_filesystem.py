"""The fsspec file system. Ana shares files, and this process reads them through Ben's daemon."""

from __future__ import annotations

import asyncio
import errno
import functools
import glob
import io
import os
import pickle
import random
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem
from fsspec.tests import abstract
from fsspec.tests.abstract.common import GLOB_EDGE_CASES_TESTS
from hypothesis import given, settings
from hypothesis import strategies as st

import trimaran
from testkit.cli_users import ROOT, Person
from testkit.network.ports import free_base_port
from testkit.peers.manifests import read_content, write_content
from testkit.waiting import until
from trimaran.errors import DeniedError, NotFoundError, TrimaranError, UnfinishedError, UsageError

pytestmark = pytest.mark.slow
LARGE = random.Random(1).randbytes(1_500_000)
ODD = ["a #1?x=%20.txt", "b[1].txt", "b1.txt", "c::d", "e@2", "é *"]
TREE = {
    "large": LARGE,
    "empty": b"",
    "hollow": None,
    "sub/deep/x": b"x",
    "sub/y": b"yy",
    **{f"odd/{name}": name.encode() for name in ODD},
    "links/to-file": "../sub/y",
    "links/to-folder": "../sub",
}
SCENARIOS = (
    "bulk_operations_scenario_0",
    "glob_edge_cases_files",
    "dir_and_file_with_same_name_prefix",
    "10_files_with_hashed_names",
)


@pytest.fixture(scope="module")
def ana(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Person]:
    ana = Person(tmp_path_factory.mktemp("ana") / "home")
    try:
        ana.answer("start", "--name", "ana", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
        tree = write_content(ana.home.with_name("tree"), TREE)
        os.utime(tree / "sub/y", (1e9, 1e9))
        local = LocalFileSystem(auto_mkdir=True)
        for name in SCENARIOS:
            getattr(abstract.AbstractFixtures(), f"_{name}")(local, os.path.join, str(tree / "cases" / name))
        write_content(tree / "cases", {"src/file": b""})
        share(ana, tree)
        yield ana
    finally:
        ana.run("stop")


@pytest.fixture(scope="module")
def ben(ana: Person, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Person]:
    ben = Person(tmp_path_factory.mktemp("ben") / "home")
    try:
        ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TRIMARAN_HOME", str(ben.home))
            yield ben
    finally:
        ben.run("stop")


@pytest.fixture
def fs(ben: Person) -> Any:
    return fsspec.filesystem("trimaran")


@pytest.fixture(scope="module")
def table(ana: Person, ben: Person) -> Path:
    """The local folder of `crew/data@3`."""
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    folder = ana.home.with_name("data")
    for notes in (b"1", b"2"):
        share(ana, write_content(folder, {"_notes": notes}))
    for part in range(3):
        numbers = range(part * 20_000, (part + 1) * 20_000)
        frame = pandas.DataFrame({"n": numbers, "price": [n / 7 for n in numbers]})
        frame.to_parquet(folder / f"part-{part}.parquet", row_group_size=5000)
    share(ana, folder)
    return folder


def share(person: Person, path: Path, name: str | None = None) -> None:
    trimaran.connect(person.home).share(path, "crew", name=name, force=True)


def assert_every_access_fails(fs: Any, folder: str, name: str) -> None:
    """Assert that no access looks like a missing file. zarr treats `OSError` and `KeyError` as a missing chunk."""
    path, mapper = f"{folder}/{name}", fs.get_mapper(folder)
    methods = (
        fs.exists,
        fs.lexists,
        fs.isdir,
        fs.isfile,
        fs.info,
        fs.size,
        fs.ls,
        fs.open,
        fs.cat,
        fs.du,
        fs.glob,
    )
    accesses: list[Callable[[], object]] = [functools.partial(method, path) for method in methods]
    accesses += [
        lambda: fs.find(folder),
        lambda: list(fs.walk(folder)),
        lambda: fs.glob(f"{folder}/*"),
        lambda: fs.cat([path], on_error="omit"),
        lambda: mapper[name],
        lambda: mapper.get(name),
        lambda: name in mapper,
        lambda: list(mapper),
        lambda: mapper.getitems([name], on_error="omit"),
        lambda: mapper.getitems([name], on_error="return"),
    ]
    for access in accesses:
        with pytest.raises(TrimaranError) as raised:
            access()
        assert not isinstance(raised.value, OSError | KeyError)


def wait_until_removed(version: str) -> None:
    """Wait for the event that tells Ben's daemon of a removal. It asks no tracker about a numbered version."""
    fs = fsspec.filesystem("trimaran")
    asyncio.run(until(lambda: not fs.exists(version)))


def scenario(name: str) -> Any:
    return pytest.fixture(lambda self: f"crew/tree/cases/{name}/source", name=f"fs_{name}")


class TestGet(abstract.AbstractGetTests, abstract.AbstractFixtures):
    """fsspec's own test suite for `get`. Its other suites test writing, which is unsupported."""

    fs_bulk_operations_scenario_0 = scenario(SCENARIOS[0])
    fs_glob_edge_cases_files = scenario(SCENARIOS[1])
    fs_dir_and_file_with_same_name_prefix = scenario(SCENARIOS[2])
    fs_10_files_with_hashed_names = scenario(SCENARIOS[3])

    @pytest.fixture
    def fs(self, ben: Person, request: pytest.FixtureRequest) -> Any:
        fs = fsspec.filesystem("trimaran")
        if request.node.name == "test_get_directory_recursive":
            fs.mkdir = fs.touch = fs.info  # The test creates its source, which already exists.
        return fs

    @pytest.fixture
    def fs_path(self) -> str:
        return "crew/tree/cases"

    # Each case downloads its files four times, and fsspec itself expands the patterns. CI runs every fifth case.
    @pytest.mark.parametrize(
        "case",
        [
            pytest.param(
                case, id="-".join(map(str, case[:3])), marks=[pytest.mark.long] if number % 5 else []
            )
            for number, case in enumerate(GLOB_EDGE_CASES_TESTS["argvalues"])
        ],
    )
    def test_get_glob_edge_cases(self, case: tuple[object, ...], request: pytest.FixtureRequest) -> None:
        fixtures = ("fs", "fs_join", "fs_glob_edge_cases_files", "local_fs", "local_join", "local_target")
        super().test_get_glob_edge_cases(*case, **{name: request.getfixturevalue(name) for name in fixtures})


def test_groups_shares_and_paths_are_listed(fs: Any, ana: Person) -> None:
    share(ana, ana.home.with_name("tree") / "sub/y", "tree@1x")
    assert fs.ls("/", detail=False) == ["crew"]
    assert {"crew/tree", "crew/tree@1x"} <= set(fs.ls("trimaran://crew", detail=False))
    assert fs.cat("crew/tree@1x") == b"yy"
    sub = "crew/tree@1/sub"
    assert fs.ls(sub, detail=False) == [f"{sub}/deep", f"{sub}/y"]
    assert fs.ls(f"{sub}/y") == [fs.info(f"{sub}/y")]
    assert fs.find(sub) == [f"{sub}/deep/x", f"{sub}/y"]
    assert list(fs.walk(sub)) == [(sub, ["deep"], ["y"]), (f"{sub}/deep", [], ["x"])]
    assert fs.glob("*/tr?e/s*/y") == ["crew/tree/sub/y"]
    assert (fs.du(sub), fs.ls("crew/tree/hollow")) == (3, [])
    assert fs.modified(f"{sub}/y") == datetime.fromtimestamp(1e9, UTC)
    assert fs.checksum(f"{sub}/y") == fs.checksum("crew/tree@1x") != fs.checksum(sub)
    ranges = fs.cat_ranges(["crew/tree/large"] * 4, [5, -3, 9, 0], [8, None, 2, -1_499_999])
    assert ranges == [LARGE[5:8], LARGE[-3:], b"", LARGE[:1]]


def test_links_are_followed_and_a_walk_is_complete_or_fails(
    fs: Any, ana: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    links, folder = "crew/tree/links", "crew/tree/links/to-folder"
    assert [(info["type"], info["size"]) for info in fs.ls(links)] == [("file", 2), ("directory", 0)]
    assert fs.info(folder) == fs.ls(links)[1]
    assert fs.glob(f"{folder}/*") == fs.glob(f"{links}/*/*") == [f"{folder}/deep", f"{folder}/y"]
    assert fs.cat(fs.find(links)) == {
        f"{links}/to-file": b"yy",
        f"{folder}/deep/x": b"x",
        f"{folder}/y": b"yy",
    }
    assert [top for top, _, _ in fs.walk(links)] == [links, folder, f"{folder}/deep"]

    doubling = {f"twice/{n}/{name}": f"../{n + 1}" for n in range(30) for name in "ab"}
    odd = {"ring/in/up": "..", "ring/f": b"f", "bad/gone": "nothing", "bad/self": "self", "twice/30/f": b"f"}
    share(ana, write_content(ana.home.with_name("knots"), doubling | odd))
    assert [info["type"] for info in fs.ls("crew/knots/bad")] == ["other", "other"]
    assert not fs.exists("crew/knots/bad/gone")
    assert fs.glob("crew/knots/ring/*/*/f") == ["crew/knots/ring/in/up/f"]
    monkeypatch.setattr("trimaran.filesystem.LINKED_BYTES_MAX", 1 << 20)
    for path in ("ring", "bad/self", "twice/0"):
        for look in (fs.find, lambda path: list(fs.walk(path))):
            with pytest.raises(TrimaranError) as raised:
                look(f"crew/knots/{path}")
            assert raised.value.code == "link-loop"


def test_the_command_lists_the_files_of_a_folder(ben: Person) -> None:
    x, y = {"path": "sub/deep/x", "size_bytes": 1}, {"path": "sub/y", "size_bytes": 2}
    assert (ben.answer("ls", "crew/tree/sub"), ben.answer("ls", "crew/tree/sub/y")) == ([x, y], [y])


def test_long_listing_is_complete_or_fails(fs: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.filesystem.ENTRIES_MAX", 4)
    assert fs.find("crew/tree/odd") == [f"crew/tree/odd/{name}" for name in sorted(ODD)]

    reach = trimaran.rpc.files.Files._resolve_tree

    def removed(self: Any, shared: str, depth: int | None, offset: int, limit: int) -> Any:
        if not offset:
            return reach(self, shared, depth, offset, limit)
        raise trimaran.errors.NotFoundError("It was removed meanwhile.", code="not-found")

    monkeypatch.setattr("trimaran.rpc.files.Files._resolve_tree", removed)
    with pytest.raises(TrimaranError, match="meanwhile"):
        fs.find("crew/tree/odd")


def test_special_characters_in_names_are_literal(fs: Any, tmp_path: Path) -> None:
    for name in ODD:
        assert fs.cat_file(f"crew/tree/odd/{name}") == name.encode()
        if "::" not in name:  # fsspec uses `::` to chain file systems.
            with fsspec.open(f"trimaran://crew/tree/odd/{name}", "rt") as file:
                assert file.read() == name
    assert fs.cat(glob.escape("crew/tree/odd/b[1].txt")) == {"crew/tree/odd/b[1].txt": b"b[1].txt"}
    fs.get("crew/tree/odd", str(tmp_path / "odd"), recursive=True)
    assert read_content(tmp_path / "odd") == {name: name.encode() for name in ODD}


def test_a_batch_has_a_result_for_each_range(fs: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.rpc.batch_reads.ENTRIES_MAX", 3)
    expected = {
        "crew/tree/large": LARGE[1:],
        "crew/tree/no": FileNotFoundError,
        "crew/tree/empty": b"",
        "crew/tree/sub": IsADirectoryError,
        "crew/tree/links/to-file": b"y",
        "crew/tree@1/sub/y": b"y",
        "crew/nothing": FileNotFoundError,
        "crew/nothing/x": NotFoundError,
        "crew": IsADirectoryError,
    }
    results = fs.cat_ranges(list(expected), 1, None)
    assert [found if isinstance(found, bytes) else type(found) for found in results] == [*expected.values()]
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges(list(expected)[:3], 1, None, on_error="raise")
    assert fs.cat(["crew/tree/no", "crew/tree/sub/y"], on_error="omit") == {"crew/tree/sub/y": b"yy"}


def test_of_two_files_with_one_target_the_last_wins(fs: Any, tmp_path: Path) -> None:
    fs.get(["crew/tree/large", "crew/tree@1/sub/y"], [str(tmp_path / "both")] * 2)
    assert (tmp_path / "both").read_bytes() == b"yy"


def test_a_batch_survives_a_crash_of_the_daemon(
    fs: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_ranges, crashes = trimaran.rpc.files.Files._read_ranges, [b"yy", b"x"]

    def crash(self: Any, shared: str, ranges: Any, on_header: Any, on_data: Any) -> None:
        def deliver(data: bytes) -> None:
            on_data(data)
            if data in crashes:
                crashes.remove(data)
                raise UnfinishedError("It died.", code="peer-ended")

        read_ranges(self, shared, ranges, on_header, deliver)

    monkeypatch.setattr("trimaran.rpc.files.Files._read_ranges", crash)
    progress = fsspec.Callback()
    fs.get("crew/tree/sub", tmp_path / "sub", recursive=True, callback=progress)
    assert read_content(tmp_path / "sub") == {"deep/x": b"x", "y": b"yy"}
    assert not crashes and progress.value == progress.size == 4
    with pytest.raises(NotADirectoryError):  # A local error is not one of the daemon.
        fs.get(["crew/tree/sub/y"], [str(tmp_path / "sub/y/below/file")])


def test_errors_match_those_of_a_local_file_system(fs: Any) -> None:
    for path in ("nobody", "nobody/x"):
        with pytest.raises(DeniedError):
            fs.exists(path)
    for path in ("crew/tree/no", "crew/tree/large/x"):
        assert (fs.find(path), list(fs.walk(path))) == ([], [])
    for path in ("crew/nothing", "crew/tree@9", "crew/tree/no", "crew/tree/large/x"):
        assert not fs.exists(path)
        with pytest.raises(FileNotFoundError):
            fs.open(path)
    for path in ("", "crew", "crew/tree", "crew/tree/sub"):
        with pytest.raises(IsADirectoryError):
            fs.open(path)
    writes = [fs.mkdir, fs.makedirs, fs.rm, fs.rmdir, fs.touch, lambda path: fs.pipe(path, b"")]
    writes += [functools.partial(fs.open, mode=mode) for mode in ("w", "ab", "xb", "r+b")]
    writes += [functools.partial(method, "crew/tree/large") for method in (fs.mv, fs.cp, fs.put)]
    for write in writes:
        with pytest.raises(OSError, match=r"read-only.*trimaran share") as raised:
            write("crew/tree/empty")
        assert raised.value.errno == errno.EROFS


@pytest.mark.parametrize("code", ["no-peers", "unavailable", "denied"])
@pytest.mark.ci_cases("no-peers")
def test_unreachable_content_never_looks_missing(fs: Any, monkeypatch: pytest.MonkeyPatch, code: str) -> None:
    errors = trimaran.errors
    kind = {"no-peers": errors.UnfinishedError, "unavailable": errors.UnavailableError}.get(code)

    def fail(*_: object) -> None:
        raise (kind or errors.DeniedError)("It fails.", code=code)

    file = fs.open("crew/tree/large")
    monkeypatch.setattr("trimaran.daemon.connection.Connection.call", fail)
    for read in (file.read1, lambda: zipfile.is_zipfile(file)):
        with pytest.raises(errors.TrimaranError, match="It fails"):
            read()
    if find_spec("pyarrow"):
        with pytest.raises(errors.TrimaranError, match="It fails"):
            pytest.importorskip("pyarrow.parquet").read_table(file)
    for folder, name in (("crew", "tree"), ("crew/tree/sub", "y")):
        assert_every_access_fails(fs, folder, name)


@pytest.mark.parametrize("change", ["rename", "remove", "withdraw"])
def test_the_files_of_a_share_that_is_gone_never_look_missing(
    fs: Any, ana: Person, tmp_path: Path, change: str
) -> None:
    name, client = f"array-to-{change}", trimaran.connect(ana.home)
    share(ana, write_content(tmp_path / "1", {"0.0": b"chunk"}), name)
    pinned, folder = fsspec.url_to_fs(f"trimaran://crew/{name}")
    assert pinned.cat_file(f"{folder}/0.0") == b"chunk"
    assert pinned.get_mapper(folder).getitems(["0.0", "0.1"], on_error="omit") == {"0.0": b"chunk"}
    if change == "withdraw":
        share(ana, write_content(tmp_path / "2", {"0.0": b"other"}), name)
        client.rm(f"{folder}@1")
    else:
        client.mv(folder, "renamed-array") if change == "rename" else client.rm(folder)
        assert_every_access_fails(fs, folder, "0.0")
    wait_until_removed(f"{folder}@1")
    assert_every_access_fails(fs, f"{folder}@1", "0.0")
    assert_every_access_fails(fsspec.url_to_fs(f"trimaran://{folder}@1")[0], f"{folder}@1", "0.0")
    assert_every_access_fails(pinned, folder, "0.0")
    with pytest.raises(TrimaranError):
        pinned.exists(folder)


@pytest.mark.parametrize("cache", ["filecache", "blockcache"])
def test_a_chained_cache_sees_new_versions(ben: Person, ana: Person, tmp_path: Path, cache: str) -> None:
    url, options = f"{cache}::trimaran://crew/{cache}", {cache: {"check_files": True}}

    def read(name: str) -> bytes:
        with fsspec.open(f"{url}/{name}", **options) as file:
            return bytes(file.read())

    share(ana, write_content(tmp_path / "1", {"a": b"old a", "b": b"old b"}), cache)
    earlier_use, folder = fsspec.url_to_fs(url, **options)
    assert (read("a"), len(earlier_use.ls(folder))) == (b"old a", 2)
    assert fsspec.url_to_fs(url, **options)[0] is earlier_use  # The cache is reused while it is current.

    share(ana, write_content(tmp_path / "2", {"a": b"new a", "c": b"new c"}), cache)
    assert read("a") == b"new a"
    assert fsspec.url_to_fs(url, **options)[0].ls(folder, detail=False) == [f"{folder}/a", f"{folder}/c"]
    assert earlier_use.cat_file(f"{folder}/b") == b"old b"


def test_open_files_and_urls_stay_pinned_to_their_version(
    fs: Any, ana: Person, ben: Person, tmp_path: Path
) -> None:
    share(ana, write_content(tmp_path / "1", {"a": b"old a", "b": b"old b"}), "parts")
    of_url, folder = fsspec.url_to_fs("trimaran://crew/parts")
    assert of_url.ls(folder, detail=False) == fs.ls(folder, detail=False)
    file = fs.open("crew/parts/a")
    file.seek(1)
    pickled = pickle.dumps((file, of_url))
    unused = pickle.dumps(fsspec.open_files(["trimaran://crew/tree/empty", "trimaran://crew/parts/a"])[1])
    assert str(ben.home).encode() not in pickled
    assert str(ben.home).encode() in pickle.dumps(fsspec.filesystem("trimaran", home=str(ben.home)))

    share(ana, write_content(tmp_path / "2", {"a": b"new a", "c": b"new c"}), "parts")
    assert fsspec.filesystem("trimaran").cat("crew/parts/*") == {
        "crew/parts/a": b"new a",
        "crew/parts/c": b"new c",
    }
    assert fsspec.url_to_fs("trimaran://crew/parts")[0].exists("crew/parts/c")
    its_copy, of_url = pickle.loads(pickled)
    assert (file.read(), its_copy.read(), of_url.cat("crew/parts/b")) == (b"ld a", b"ld a", b"old b")
    with pickle.loads(unused) as on_worker:
        assert on_worker.read() == b"old a"

    trimaran.connect(ana.home).rm("crew/parts@1")
    wait_until_removed("crew/parts@1")
    with pytest.raises(TrimaranError):
        of_url.exists("crew/parts/b")
    of_url.invalidate_cache()
    assert of_url.cat("crew/parts/a") == b"new a"


LISTINGS: dict[str, Callable[[Any, str], object]] = {
    "ls": lambda fs, folder: fs.ls(folder),
    "find": lambda fs, folder: fs.find(folder),
    "glob": lambda fs, folder: fs.glob(f"{folder}/*"),
    "walk": lambda fs, folder: list(fs.walk(folder)),
}


def test_a_listing_and_its_reads_see_one_version(ben: Person, ana: Person, tmp_path: Path) -> None:
    client = trimaran.connect(ana.home)
    share(ana, write_content(tmp_path / "1", {"a": b"70", "sub/b": b"30"}), "sums")
    client.tag("crew/sums", "stable")
    readers = [
        (fsspec.filesystem("trimaran"), folder, listing)
        for folder in ("crew/sums", "crew/sums@stable")
        for listing in LISTINGS.values()
    ]
    unlisted, unpinned = fsspec.filesystem("trimaran"), fsspec.filesystem("trimaran", one_version=False)
    for fs, folder, listing in [*readers, (unpinned, "crew/sums", LISTINGS["ls"])]:
        listing(fs, folder)
    assert unlisted.cat_file("crew/sums/a") == b"70"

    share(ana, write_content(tmp_path / "2", {"a": b"30", "sub/b": b"70", "new/c": b""}), "sums")
    client.tag("crew/sums", "stable", move=True)
    assert unlisted.cat_file("crew/sums/a") == unpinned.cat_file("crew/sums/a") == b"30"
    for fs, folder, listing in readers:
        on_worker = pickle.loads(pickle.dumps(fs))
        listing(on_worker, folder)
        assert fs.du(folder) == 4 and fs.glob(f"{folder}/new/*") == []
        assert fs.cat(fs.ls(f"{folder}/sub", detail=False)) == {f"{folder}/sub/b": b"30"}
        assert fs.cat_file(f"{folder}/a") == on_worker.open(f"{folder}/a").read() == b"70"
        listing(fs, folder)  # A program that looks again sees the new version.
        assert fs.cat_file(f"{folder}/a") == b"30" and fs.exists(f"{folder}/new/c")


def test_urls_take_tags_and_hashes(fs: Any, ana: Person, tmp_path: Path) -> None:
    client, url = trimaran.connect(ana.home), "trimaran://crew/tagged@stable"
    for content in (b"old", b"new"):
        share(ana, write_content(tmp_path / content.decode(), {"a": content, "b": content}), "tagged")
    client.tag("crew/tagged@2", "stable")
    assert fs.cat_file(f"crew/tagged@{client.resolve('crew/tagged@1').manifest_id}/a") == b"old"
    assert not fs.exists("crew/tagged@unknown")
    with pytest.raises(TrimaranError):
        fs.exists("crew/tagged@unknown/a")
    wrapper, folder = fsspec.url_to_fs(f"filecache::{url}")
    assert wrapper.cat_file(f"{folder}/a") == b"new" and fsspec.url_to_fs(f"filecache::{url}")[0] is wrapper
    on_workers = [pickle.dumps(file) for file in fsspec.open_files([f"{url}/a", f"{url}/b"])]

    client.tag("crew/tagged@1", "stable", move=True)
    assert wrapper.cat_file(f"{folder}/b") == b"new"
    assert [pickle.loads(file).open().read() for file in on_workers] == [b"new", b"new"]
    assert fsspec.url_to_fs(f"filecache::{url}")[0].cat_file(f"{folder}/a") == b"old"


@settings(max_examples=25)
@given(
    st.lists(
        st.tuples(st.integers(0, 1_600_000), st.sampled_from([0, 1, 2]), st.integers(-1, 300_000)), max_size=6
    )
)
def test_seeks_and_reads_agree_with_a_local_file(ben: Person, steps: list[tuple[int, int, int]]) -> None:
    with fsspec.filesystem("trimaran").open("crew/tree/large") as file, io.BytesIO(LARGE) as local:
        for offset, whence, size in steps:
            offset = -min(offset, len(LARGE)) if whence == os.SEEK_END else offset >> 4 * whence
            assert file.seek(offset, whence) == local.seek(offset, whence)
            assert (file.read(size), file.tell()) == (local.read(size), local.tell())


def test_zipfile_reads_an_archive(fs: Any, ana: Person, tmp_path: Path) -> None:
    share(ana, Path(shutil.make_archive(str(tmp_path / "code"), "zip", ROOT / "docs/design")))
    with zipfile.ZipFile(fs.open("crew/code.zip")) as theirs, zipfile.ZipFile(tmp_path / "code.zip") as ours:
        assert [theirs.read(name) for name in theirs.namelist()] == list(map(ours.read, ours.namelist()))
        with fsspec.open("zip://raft.md::trimaran://crew/code.zip") as file:
            assert file.read() == ours.read("raft.md")
    cache = {"cache_storage": str(tmp_path / "cache")}
    for _ in range(2):
        with fsspec.open("blockcache::trimaran://crew/code.zip", blockcache=cache) as file:
            assert file.read() == (tmp_path / "code.zip").read_bytes()


def test_pandas_and_pyarrow_read_what_they_read_locally(fs: Any, table: Path) -> None:
    import pandas
    from pyarrow import dataset, parquet

    assert parquet.read_table("fsspec+trimaran://crew/data") == parquet.read_table(table)
    for path in ("/part-0.parquet", ""):
        assert pandas.read_parquet(f"trimaran://crew/data@3{path}").equals(
            pandas.read_parquet(f"{table}{path}")
        )
    some = {"columns": ["price"], "filter": dataset.field("n") > 45_000}
    assert dataset.dataset("crew/data", filesystem=fs).to_table(**some) == dataset.dataset(table).to_table(
        **some
    )


WITH_WORKERS = """
import os, sys
import dask.dataframe, distributed, fsspec

table, home_of_workers, scratch = sys.argv[1:]
frame = dask.dataframe.read_parquet("trimaran://crew/data")
local = dask.dataframe.read_parquet(table).compute(scheduler="sync")
file = fsspec.filesystem("trimaran").open("crew/tree/sub/y")
os.environ["TRIMARAN_HOME"] = home_of_workers
with distributed.Client(
    n_workers=2, threads_per_worker=1, dashboard_address=None, local_directory=scratch, memory_limit=0
) as client:
    seen = client.run(lambda file: (str(file.fs._client.home), file.read()), file)
    assert list(seen.values()) == [(home_of_workers, b"yy")] * 2, seen
    assert frame.compute().equals(local)
"""


@pytest.mark.long
def test_examples_run_and_dask_workers_use_their_own_home(
    ana: Person, ben: Person, table: Path, tmp_path: Path
) -> None:
    """This runs in a subprocess, because Dask changes the logging and environment of the process that starts it."""
    if not find_spec("distributed"):
        pytest.skip("Dask is not installed")
    page = (ROOT / "docs/reference/fsspec.md").read_text(encoding="utf-8")
    program = "".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)) + WITH_WORKERS
    command = [sys.executable, "-c", program, table, ben.home, tmp_path]
    subprocess.run(command, env=ana.environment, check=True, timeout=240)


@pytest.mark.long
def test_nothing_looks_missing_while_the_only_seeder_is_offline(fs: Any, ana: Person, tmp_path: Path) -> None:
    share(ana, write_content(tmp_path / "unseen", {"a": b"unseen"}))
    ana.answer("stop")
    try:
        for look, path in ((fs.exists, "crew/unseen/a"), (fs.find, "crew/unseen"), (fs.glob, "crew/*")):
            with pytest.raises(TrimaranError):
                look(path)
    finally:
        ana.answer("start")


def test_only_the_file_system_needs_fsspec() -> None:
    program = "import sys; sys.modules['fsspec'] = None; import trimaran.client, trimaran.filesystem"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.endswith("trimaran:// needs the package fsspec. Install it: pip install fsspec\n")


@pytest.mark.parametrize("group", ["crew", "/crew", "trimaran://crew", "trimaran:///crew"])
def test_the_library_accepts_the_same_paths(fs: Any, ben: Person, group: str, tmp_path: Path) -> None:
    file = f"{group}/tree@1/sub/y"
    assert Path(trimaran.get(file, tmp_path).path).read_bytes() == fs.cat(file)
    assert trimaran.open(file, "rb").read() == b"yy"
    with pytest.raises(UsageError, match="binary"):
        trimaran.open(file, "w")
    with trimaran.connect() as client:
        assert "tree" in {share.name for share in client.ls(f"{group}/")}
        entries = [client.files.stat(f"{group}/tree/sub/deep/x"), client.files.stat(file)]
        assert client.ls(f"{group}/tree/sub/") == entries
        assert client.ls(file) == entries[1:]
        assert client.diff(f"{group}/tree@1", f"{group}/tree") == []
        with pytest.raises(UsageError):  # An empty variable for PATH must not select the whole share.
            client.rm(f"{group}/tree/")
    assert ben.answer("ls", file) == [{"path": "sub/y", "size_bytes": 2}]
    assert ben.answer("get", file, "-o", str(tmp_path))["verified"]
