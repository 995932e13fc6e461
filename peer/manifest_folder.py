"""Stores manifests in a folder of a home or a replica, where versions share their pages.

    FOLDER/ID           the root of a manifest
    FOLDER/HASH.page    a full page of one or more manifests

A root is written after its pages and deleted before them, so a crash leaves no partial manifest. All methods
block, and any thread may call them.
"""

from __future__ import annotations

import threading
from contextlib import nullcontext
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from peer.manifest import Manifest, ManifestError, Page, Root
from peer.manifest_pages import LaterFormatError, ManifestMismatchError
from trimaran.system.durable_files import write_durably

PAGE_SUFFIX: Final = ".page"
# Matches a hash in a file name. A home may be an existing folder, in which files without a hash belong to the user.
HASH_GLOB: Final = "[0-9a-f]" * 64


def page_name(page_hash: bytes) -> str:
    return page_hash.hex() + PAGE_SUFFIX


def file_sizes(manifest: Manifest) -> dict[str, int]:
    """Return the size of each file that stores a part of a manifest, by name."""
    sizes = {page_name(page.hash): len(page.compressed) for page in manifest.pages[:-1]}
    return sizes | {manifest.id: len(manifest.encode_root())}


class ManifestFolder:
    """A folder of manifests. An instance reads and writes a page only once, as long as the page stays in memory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._pages: WeakValueDictionary[bytes, Page] = WeakValueDictionary()  # Pages that are on disk.
        # Keeps `delete_unused_pages` from deleting the pages of a root that is about to be written.
        self._lock = threading.Lock()

    def save(self, manifest: Manifest) -> None:
        """Write a manifest durably, and repair its pages if they are corrupt. Raises OSError."""
        full_pages = manifest.pages[:-1]
        with self._lock if full_pages else nullcontext():
            for page in full_pages:
                file = self.path / page_name(page.hash)
                if not file.exists() or (
                    page.hash not in self._pages and file.read_bytes() != page.compressed
                ):
                    write_durably(file, page.compressed)
                self._pages[page.hash] = page
            write_durably(self.path / manifest.id, manifest.encode_root())

    def load(self, manifest_id: str, *, is_checked: bool = False) -> Manifest | None:
        """Return a manifest, or None if it is missing or corrupt. See `Manifest` for `is_checked`."""
        try:
            root = self._read_root(manifest_id)
            pages = {page_hash: self._read_page(page_hash) for page_hash in root.page_hashes}
            return root.complete(pages, is_checked=is_checked)
        except OSError, ManifestError, ManifestMismatchError:
            return None

    def count_pages(self, manifest_id: str) -> int:
        """Return the number of a manifest's full pages without loading them, or 0 if its root is unusable."""
        try:
            return len(self._read_root(manifest_id).page_hashes)
        except OSError, ManifestError, ManifestMismatchError:
            return 0

    def _read_root(self, manifest_id: str) -> Root:
        return Root.decode((self.path / manifest_id).read_bytes(), manifest_id)

    def _read_page(self, page_hash: bytes) -> Page:
        if (page := self._pages.get(page_hash)) is None:
            page = Page.decode((self.path / page_name(page_hash)).read_bytes(), page_hash)
            self._pages[page_hash] = page
        return page

    def delete_unused_pages(self) -> None:
        """Delete the pages that no intact root refers to. Raises OSError."""
        with self._lock:
            names = {file.name for file in self.path.glob(f"{HASH_GLOB}*")}
            pages = {name for name in names if name.endswith(PAGE_SUFFIX)}
            used: set[bytes] = set()
            for manifest_id in names - pages if pages else ():
                try:
                    used.update(self._read_root(manifest_id).page_hashes)
                except LaterFormatError:
                    return  # Any of the pages may belong to that manifest.
                except FileNotFoundError, ManifestError, ManifestMismatchError:
                    continue
            for name in pages.difference(map(page_name, used)):
                (self.path / name).unlink(missing_ok=True)
