"""The index of a folder in a public link."""

from __future__ import annotations

from unittest.mock import patch

from peer import manifest_pages
from peer.manifest import FileEntry, FolderEntry, LinkEntry, Manifest
from peer.public_links.server import _list_folder
from trimaran.chunks import blake3_digest


def test_an_index_adds_up_subfolders_without_reading_them() -> None:
    paths = ["a.txt", "a0", *(f"a/b/{number:05}" for number in range(20_000)), "a/c"]
    others = [FolderEntry("a/d"), FolderEntry("e/f"), LinkEntry("g/link", "../a0")]
    manifest = Manifest.of("folder", [*(FileEntry(path, 2, blake3_digest(b"ab")) for path in paths), *others])
    manifest_pages._entries_of.cache_clear()
    with patch.object(manifest_pages, "decompress", wraps=manifest_pages.decompress) as decode:
        assert _list_folder(manifest, []) == [
            ("a", 40_002, True),
            ("a.txt", 2, False),
            ("a0", 2, False),
            ("e", 0, True),
        ]
        assert _list_folder(manifest, ["a"]) == [("b", 40_000, True), ("c", 2, False), ("d", 0, True)]
        assert _list_folder(manifest, ["a.txt"]) == _list_folder(manifest, ["none"]) == []
    assert decode.call_count <= 3
