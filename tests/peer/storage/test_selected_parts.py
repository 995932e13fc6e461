"""Selecting a part of a version gives the same entries as matching every path, but reads only the pages of that part."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer import manifest_pages
from peer.home.records import Selection
from peer.manifest import FileEntry, FolderEntry, LinkEntry, Manifest
from peer.paths import outermost_paths
from peer.storage.plan import Selector, target_entries
from trimaran.chunks import blake3_digest
from trimaran.values import exact_pattern

MARKER = ".conflict-ana-2026-01-02"
NAMES = ("a", "a.txt", f"a{MARKER}", f"a{MARKER}.txt", "a b", "\u00e9", "e\u0301", f"e\u0301{MARKER}", "[a]")
paths = st.lists(st.sampled_from(NAMES), min_size=1, max_size=3).map("/".join)
patterns = st.builds(
    "{}{}{}".format,
    st.sampled_from(["/", "/", "", "!/", "**/"]),
    paths.map(lambda path: exact_pattern(path)[1:]),
    st.sampled_from(["", "", "/", "/*", "/**", "*", " ", "/ ", "/*.txt"]),
)


def file(path: str) -> FileEntry:
    return FileEntry(path, 1, blake3_digest(path.encode()))


@given(
    st.dictionaries(paths, st.booleans()),
    st.lists(patterns, min_size=1, max_size=3),
    st.lists(patterns, max_size=1),
)
def test_patterns_select_the_same_as_a_walk_of_all_entries(
    is_file: dict[str, bool], only: list[str], exclude: list[str]
) -> None:
    entries = [file(path) if is_file[path] else FolderEntry(path) for path in outermost_paths(is_file)]
    manifest, selector = Manifest.of("folder", entries), Selector(Selection(tuple(only), tuple(exclude)))
    assert target_entries(manifest, "top", selector) == target_entries(manifest, "top", selector, {"top"})


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("/050/7.txt", {"050/7.txt", f"050/7{MARKER}.txt"}),
        ("050/7.t?t", {"050/7.txt", f"050/7{MARKER}.txt"}),
        ("/050/link", {"050/link", "090/8.txt"}),
        ("/050/\u00e9", {"050/e\u0301"}),
    ],
)
def test_a_part_of_a_large_version_decodes_only_its_pages(pattern: str, expected: set[str]) -> None:
    names = (*(f"{number}.txt" for number in range(100)), f"7{MARKER}.txt", "e\u0301")
    files = [file(f"{folder:03}/{name}") for folder in range(100) for name in names]
    links = [LinkEntry(f"{folder:03}/link", "../090/8.txt") for folder in range(100)]
    manifest = Manifest.of("folder", [*files, *links])
    with patch.object(manifest_pages, "_entries_of", wraps=manifest_pages._entries_of) as decode:
        found = target_entries(manifest, "top", Selector(Selection((pattern,))), follows_links=True)
    assert {path.removeprefix("top/") for path, item in found.items() if not item.is_folder} == expected
    assert len({call.args for call in decode.call_args_list}) <= 4 < len(manifest.pages) // 4


def test_the_outermost_paths_of_a_list_are_found_without_searching_it() -> None:
    class Unsearchable(list[str]):
        def __contains__(self, path: object) -> bool:
            raise AssertionError("this takes linear time for each path")

    assert outermost_paths(Unsearchable(["a/b/c", "a/b", "a/bc"])) == {"a/b", "a/bc"}
