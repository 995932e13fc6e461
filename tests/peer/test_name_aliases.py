"""Names that FAT, NTFS, SMB or HFS+ treat as another name are as unsafe as that name."""

from __future__ import annotations

import re
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.paths import PathError, check_name, check_paths, is_valid_path
from peer.storage.unsafe_paths import first_unsafe_path

# These follow Git's tests for core.protectNTFS and core.protectHFS (t1014-read-tree-confusing.sh).
ALIASES = [
    ".git.",
    ".git ",
    ".GiT . .",
    ".git...:alternate-stream",
    ".git::$INDEX_ALLOCATION",
    "git~1",
    "GIT~1. ",
    ".git\\config",
    "sub\\.git\\config",
    "\u200c.gi\u200dt\ufeff",
    ".git\u200c.",
    "VSCODE~1",
    "SSH~2",
    "GI7EBA~1",
    ".envrc.",
    "run.desktop ",
    ".. ",
    "..\\outside",
]


@pytest.mark.parametrize("name", ALIASES)
def test_an_alias_of_an_unsafe_name_is_unsafe(name: str) -> None:
    assert first_unsafe_path(name) == name
    assert first_unsafe_path("docs", [f"src/{name}/file"]) == f"src/{name}"


def test_a_bare_repository_is_recognized_by_its_aliases() -> None:
    assert first_unsafe_path("docs", ["repo./HEAD.", "repo/refs /x"]) == "repo./HEAD."


@pytest.mark.parametrize("name", ["git", ".gitignore", "etc.", "a.git", "photo~1.jpg", "a\\b", "12:30"])
def test_similar_names_are_safe(name: str) -> None:
    assert first_unsafe_path("docs", [f"src/{name}"]) is None


@pytest.mark.parametrize(
    "name", [".trimaran.", ".Trimaran ", "\u200c.trimaran", ".trimaran::$INDEX_ALLOCATION"]
)
def test_an_alias_of_the_metadata_folder_is_rejected(name: str) -> None:
    with pytest.raises(PathError):
        check_name(name)
    with pytest.raises(PathError):
        check_paths([f"{name}/trash/file"])


_PARTS = st.sampled_from(
    ["a", "a.b", "", ".", "..", ".trimaran", "\u200c.trimaran", "\n", "\x7f", "\udc80", "x" * 255, "a/" * 63]
)


@given(st.lists(_PARTS | st.just("/"), max_size=6).map("".join))
def test_the_shortcut_for_ordinary_paths_accepts_only_valid_ones(path: str) -> None:
    is_valid = is_valid_path(path)
    with mock.patch("peer.paths._ORDINARY_PATH", re.compile("(?!)")):
        assert is_valid_path(path) == is_valid
