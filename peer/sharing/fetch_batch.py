"""What concurrent fetches of several versions of one share learn from each other."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Final
from weakref import WeakValueDictionary

from cluster.api import types as t
from peer.manifest import Manifest, Page

FAILURES_MAX: Final = 16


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
        self._failures: Counter[str] = Counter()  # By peer id: the versions in a row that it has not sent.

    def add(self, manifest: Manifest) -> None:
        """Offer the pages of a manifest for reuse. It must be known to have come from the share's group."""
        self.pages.update((page.hash, page) for page in manifest.pages[:-1])
        self.latest = manifest

    def note_success(self, sender_ids: Iterable[str]) -> None:
        for peer_id in sender_ids:
            del self._failures[peer_id]

    def note_failure(self, listed: Iterable[t.SwarmPeer]) -> None:
        """Give up on the peers that keep responding without the versions that they are listed for."""
        for peer in listed:
            self._failures[peer.peer_id] += 1
            if self._failures[peer.peer_id] >= FAILURES_MAX:
                self.silent_peer_ids.add(peer.peer_id)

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
