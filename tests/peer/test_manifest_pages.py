"""Manifests of several pages: versions share pages, and hostile pages get a clear error."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.manifest import Entry, FileEntry, FolderEntry, LinkEntry, Manifest, ManifestError, path_of
from peer.manifest_folder import ManifestFolder, page_name
from peer.manifest_pages import ManifestMismatchError
from testkit.peers.manifests import cut_pages, decode_manifest, forge
from trimaran.chunks import blake3_digest


def file(path: str, size_bytes: int = 5, content: str = "") -> FileEntry:
    return FileEntry(path, size_bytes, blake3_digest((content or path).encode()))


FILES = [file(f"d{number // 100:02}/f{number % 100:02}") for number in range(3000)]
FIRST, SECOND, *OTHERS = PAGES = cut_pages(FILES)


def pages_with(*entries: Entry, files: Iterable[Entry] = FILES) -> list[list[Entry]]:
    return cut_pages(sorted([*files, *entries], key=path_of))


def test_pages_are_cut_as_the_protocol_specifies() -> None:
    manifest = Manifest.of(
        "folder", [*reversed(FILES), FolderEntry("d05/empty"), LinkEntry("d20/link", "f00")]
    )
    forged = forge(pages_with(FolderEntry("d05/empty"), LinkEntry("d20/link", "f00")))
    assert manifest.id == decode_manifest(*forged).id == forged.id
    assert len(manifest.pages) > 3
    assert list(manifest.files) == [manifest.files[number] for number in range(3000)] == FILES
    assert [manifest.number_of(entry.path) for entry in FILES] == list(range(3000))
    assert manifest.number_of("d05/empty") is manifest.number_of("d05") is None


def test_a_manifest_may_end_at_a_boundary() -> None:
    manifest = decode_manifest(*forge([FIRST, []]))
    assert list(manifest.files) == FIRST
    assert manifest.find("z") is None


def test_an_added_file_changes_one_page() -> None:
    old, new = Manifest.of("folder", FILES), Manifest.of("folder", [*FILES, file("d00/added")])
    assert len(new.pages_not_in(old)) == 1


BOUNDARIES = [FILES.index(page[-1]) for page in PAGES[:-1]]
numbers = st.integers(0, len(FILES) - 1) | st.sampled_from(BOUNDARIES)


@settings(max_examples=8, deadline=None)
@given(st.lists(st.tuples(numbers, st.sampled_from([1, 300, 1500]), st.booleans()), max_size=3))
def test_editing_gives_the_same_manifest_as_building_it_anew(edits: list[tuple[int, int, bool]]) -> None:
    changes: dict[str, Entry | None] = {}
    for start, count, adds in edits:
        for entry in FILES[start : start + count]:
            changes |= {f"{entry.path}.new": file(f"{entry.path}.new")} if adds else {entry.path: None}
    old = Manifest.of("folder", FILES)
    new = old.edited(changes, busy=())
    entries = {entry.path: entry for entry in FILES} | changes
    assert new.id == Manifest.of("folder", filter(None, entries.values())).id
    assert new.changed_paths(old) == changes.keys()


def test_times_do_not_count_as_content_in_any_page() -> None:
    manifest = Manifest.of("folder", FILES)
    touched = FileEntry(FILES[0].path, 5, FILES[0].file_hash, mtime_ns=7)
    assert manifest.has_content_of(Manifest.of("folder", [touched, *FILES[1:]]))
    assert not manifest.has_content_of(Manifest.of("folder", [file(FILES[0].path, 5, "other"), *FILES[1:]]))


# These paths sort between "a" and "a/b", and fill several pages.
BETWEEN = [file(f"a.{number:04}") for number in range(3000)]


@pytest.mark.parametrize(
    ("pages", "reason"),
    [
        ([SECOND, FIRST, *OTHERS], "not in order"),
        ([FIRST, FIRST, *OTHERS], "not in order"),
        ([FIRST, FIRST[-1:]], "not in order"),
        ([FIRST[:-2] + FIRST[:-3:-1], []], "not in order"),
        ([FIRST[:-1], FIRST[-1:]], "boundary"),
        ([FIRST + SECOND[:1], []], "boundary"),
        ([FIRST], "boundary"),
        ([[], []], "boundary"),
        ([list(FILES), []], "not a manifest"),
        (pages_with(file("d00/../x")), "the special name"),
        (pages_with(LinkEntry("d00/link", "../..")), "out of the folder"),
        (pages_with(file("d00/huge", 1 << 63)), "a size outside"),
        (pages_with(file("z", 6, FILES[0].path)), "does not fit the size"),
        ([FIRST, [file(f"{path_of(FIRST[-1])}/below")]], "both a folder"),
        (pages_with(file("a"), file("a/b"), files=BETWEEN), "both a folder"),
        (pages_with(LinkEntry("a", "x"), FolderEntry("a/b"), files=BETWEEN), "both a folder"),
        (pages_with(FolderEntry("a"), LinkEntry("a/b/c", "x"), files=BETWEEN), "both a folder"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_hostile_pages_are_rejected(pages: list[list[Entry]], reason: str) -> None:
    with pytest.raises(ManifestError, match=reason):
        decode_manifest(*forge(pages))


@pytest.mark.parametrize("path", ["a", "z"])
def test_a_new_page_cannot_give_another_size_to_a_hash_in_a_known_page(path: str) -> None:
    base = Manifest.of("folder", FILES)
    forged = forge(pages_with(file(path, 6, FILES[1500].path)))
    with pytest.raises(ManifestError, match="does not fit the size"):
        decode_manifest(*forged, base=base)


def test_a_page_with_another_hash_is_the_fault_of_its_sender() -> None:
    forged = forge(PAGES)
    with pytest.raises(ManifestMismatchError):
        decode_manifest(forged.id, forged.root, forged.pages[::-1])


def test_a_page_is_stored_once_and_deleted_with_its_last_manifest(tmp_path: Path) -> None:
    old, new = Manifest.of("folder", FILES), Manifest.of("folder", FILES[1:])
    folder = ManifestFolder(tmp_path)
    folder.save(old)
    folder.save(new)
    assert len(list(tmp_path.iterdir())) == len(old.pages) + 2
    (tmp_path / old.id).unlink()
    folder.delete_unused_pages()
    assert len(list(tmp_path.iterdir())) == len(new.pages)
    assert ManifestFolder(tmp_path).load(new.id) is not None
    folder.save(old)
    assert ManifestFolder(tmp_path).load(old.id) is not None


def test_saving_a_manifest_repairs_a_corrupt_page(tmp_path: Path) -> None:
    manifest = Manifest.of("folder", FILES)
    ManifestFolder(tmp_path).save(manifest)
    (tmp_path / page_name(manifest.pages[1].hash)).write_bytes(manifest.pages[0].compressed)
    folder = ManifestFolder(tmp_path)
    assert folder.load(manifest.id) is None
    folder.save(manifest)
    assert ManifestFolder(tmp_path).load(manifest.id) is not None


@pytest.mark.parametrize("within", ["d0", "d05", FIRST[-1].path, SECOND[0].path])
def test_a_comparison_can_be_limited_to_a_path(within: str) -> None:
    manifest = Manifest.of("folder", FILES)
    found = manifest.entries_not_in(Manifest.of("folder", ()), within)
    assert set(found.values()) == set(manifest.subtree(within))


def test_offsets_continue_across_pages_without_files() -> None:
    manifest = Manifest.of(
        "folder",
        [
            *FILES,
            *map(FolderEntry, [f"{top}/{number}" for top in ("a", "d05", "z") for number in range(2000)]),
        ],
    )
    starts = list(accumulate((entry.size_bytes for entry in FILES), initial=0))
    assert [manifest.start_of(number) for number in range(len(starts))] == starts
    assert list(manifest.files_in(starts[7], starts[2000])) == [
        (number, starts[number], FILES[number]) for number in range(7, 2000)
    ]
    numbers = [*range(len(FILES)), 7]
    assert list(manifest.ranges_of(numbers)) == [(starts[number], starts[number + 1]) for number in numbers]
