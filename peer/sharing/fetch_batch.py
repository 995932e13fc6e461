"""What concurrent fetches of several versions of one share learn from each other."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from weakref import WeakValueDictionary

from cluster.api import types as t
from peer.manifest import Manifest, Page


class FetchBatch:
    """Lets each page be fetched once, and each peer be looked up and waited for once. Use it only on the event loop.

    Any member can list any page hash, so a batch may only have the listed versions of one share.
    """

    def __init__(self) -> None:
        self.pages: WeakValueDictionary[bytes, Page] = WeakValueDictionary()  # By hash.
        self.claims: dict[bytes, asyncio.Event] = {}  # The pages that are being fetched, by hash.
        self.latest: Manifest | None = None  # The manifest that was added last.
        self.sender: t.SwarmPeer | None = None  # The peer that has sent something last. It is asked first.
        self.silent_peer_ids: set[str] = set()  # These peers are not asked again.

    def add(self, manifest: Manifest) -> None:
        """Offer the pages of a manifest for reuse. It must be known to have come from the share's group."""
        self.pages.update((page.hash, page) for page in manifest.pages[:-1])
        self.latest = manifest

    @contextmanager
    def claiming(self, page_hashes: Collection[bytes]) -> Iterator[None]:
        """Make the other fetches wait for these pages. If the block fails to add them, one of those takes over."""
        ended = asyncio.Event()
        self.claims |= dict.fromkeys(page_hashes, ended)
        try:
            yield
        finally:
            for page_hash in page_hashes:
                del self.claims[page_hash]
            ended.set()
