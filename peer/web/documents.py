"""An observable key-value store for the state that the web UI displays.

A document is a JSON-serializable value under a key such as `file/boats/hull.iso`. Background tasks write
the documents, and `WebUiServer` opens a `Tab` subscription for each browser tab. A subscription first
delivers all documents, and then the changes. Changes are coalesced by key, so the backlog of a slow tab
holds only the latest value of each document.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, Final

_MISSING: Final = object()


class DocumentStore:
    """The current documents and their subscribers. Use it only on the event loop."""

    def __init__(self) -> None:
        self._documents: dict[str, Any] = {}
        self._tabs: set[Tab] = set()

    def __getitem__(self, key: str) -> Any:
        """Return a document, or None if there is none with this key."""
        return self._documents.get(key)

    def put(self, key: str, document: Any) -> None:
        """Store a document, and notify the tabs if it differs. Do not mutate the document afterwards."""
        if self._documents.get(key, _MISSING) != document:
            self._documents[key] = document
            self._mark_changed(key)

    def remove(self, key: str) -> None:
        if self._documents.pop(key, _MISSING) is not _MISSING:
            self._mark_changed(key)

    def replace_all(self, prefix: str, documents: Mapping[str, Any]) -> None:
        """Replace all documents below `prefix`. The keys of `documents` are relative to it."""
        for key in self.keys_below(prefix) - documents.keys():
            self.remove(prefix + key)
        for key, document in documents.items():
            self.put(prefix + key, document)

    def keys_below(self, prefix: str) -> set[str]:
        """Return the keys that start with `prefix`, without the prefix."""
        return {key.removeprefix(prefix) for key in self._documents if key.startswith(prefix)}

    def _mark_changed(self, key: str) -> None:
        for tab in self._tabs:
            tab.mark_changed(key)

    def open_tab(self) -> Tab:
        """Subscribe to all documents. The caller must call `close_tab` when the browser disconnects."""
        tab = Tab(self._documents)
        self._tabs.add(tab)
        return tab

    def close_tab(self, tab: Tab) -> None:
        self._tabs.discard(tab)

    @property
    def has_tabs(self) -> bool:
        return bool(self._tabs)


class Tab:
    """The subscription of one browser tab. It records the keys that have changed since the last message."""

    def __init__(self, documents: Mapping[str, Any]) -> None:
        self._documents = documents
        self._changed = set(documents)
        self._has_changes = asyncio.Event()
        self._has_changes.set()  # Even an empty first message tells the tab that it is connected.

    def mark_changed(self, key: str) -> None:
        self._changed.add(key)
        self._has_changes.set()

    async def next_changes(self) -> dict[str, Any]:
        """Wait for changes, and return `{"put": {key: document}, "gone": [key]}`."""
        await self._has_changes.wait()
        self._has_changes.clear()
        changed, self._changed = self._changed, set()
        return {
            "put": {key: self._documents[key] for key in changed if key in self._documents},
            "gone": [key for key in changed if key not in self._documents],
        }
