"""What a mount shows: maps its paths to the entries of the current versions. This module knows nothing about FUSE."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Final, NoReturn

from trimaran.client import Client
from trimaran.daemon.deadline import timeout
from trimaran.errors import NotFoundError, TrimaranError, UnavailableError, UnfinishedError
from trimaran.reports import Entry

CACHED_ENTRIES_MAX: Final = 50_000  # The latest listing stays, whatever its length.
DETAILS_SECONDS_MAX: Final = 3.0  # How long a shared single file waits for its time and executable bit.
DETAILS_RETRY_SECONDS: Final = 60.0
DETAILS_AT_ONCE: Final = 16
RECONNECT_SECONDS: Final = 0.5

type Children = dict[str, Entry]


class MountedTree:
    """A group, or the share of `top`. A path is relative to the mount. Thread-safe.

    A *top* is the entry of a whole version. Methods that call the daemon say "Blocks", and raise `TrimaranError`.
    """

    def __init__(self, client: Client, group: str, top: Entry | None, *, is_pinned: bool) -> None:
        self._files, self._group, self._top = client.files, group, top
        self.is_pinned = is_pinned
        self._tops: Children = {}  # By path. It is only ever replaced.
        self._lock = threading.Lock()  # Guards the following caches.
        self._listings: dict[tuple[Entry, str], Children] = {}  # By top and path in the share, oldest first.
        self._cached_entries = 0
        self._details: dict[Entry, tuple[Future[Entry], float]] = {}  # By top, with the time of the request.
        self._threads = ThreadPoolExecutor(DETAILS_AT_ONCE)

    def follow(self, on_change: Callable[[], None]) -> NoReturn:
        """Keep the tree current and the daemon running, until access ends or the user stops the daemon. Blocks."""

        is_listed = False

        def update(tops: list[Entry]) -> None:
            nonlocal is_listed
            if self._top is None:
                self._tops = {top.name: top for top in tops}
            else:
                self._tops = {self._top.name if self._top.kind == "file" else "": tops[0]}
            is_listed = True
            with self._lock:
                current = set(self._tops.values())
                self._details = {top: found for top, found in self._details.items() if top in current}
            on_change()

        if self._top is not None:
            update([self._top])
        while True:
            try:
                self._files._watch(self._group, self._top, self.is_pinned, not is_listed, update)
            except (UnfinishedError, UnavailableError) as error:
                if error.code == "peer-stopped" or not is_listed:
                    raise
            time.sleep(RECONNECT_SECONDS)

    def locate(self, path: str) -> tuple[Entry | None, str]:
        """Return the current top of the share that has a path, if any, and the path within it."""
        tops = self._tops
        name, _, inner = path.partition("/")
        return (tops[""], path) if "" in tops else (tops.get(name), inner)

    def known(self, path: str) -> Entry | None:
        """Return the entry at a path if that needs no call."""
        top, inner = self.locate(path)
        if top is None or not inner:
            return top if top and top.kind == "folder" else None
        folder, _, name = inner.rpartition("/")
        return self._listings.get((top, folder), {}).get(name)

    def find(self, path: str) -> Entry | None:
        """Return the entry at a path, or None if there is none. Blocks.

        A shared single file has no `file_hash` while no device can tell its details.
        """
        top, inner = self.locate(path)
        if top is not None and inner:
            try:
                return self._files._look_up(top, inner)
            except NotFoundError as error:
                if error.code != "no-such-path":
                    raise
                return None
        if top is not None and top.kind == "file":
            with suppress(TrimaranError):
                return self._request_details(top).result()
        return top

    def children(self, path: str) -> Children:
        """List a folder in the order of the manifest, in which the daemon reads ahead. Blocks."""
        top, inner = self.locate(path)
        if top is None:
            tops = {} if path else dict(sorted(self._tops.items()))
            for name, top in tops.items():
                if (
                    top.kind == "file"
                    and (found := self._request_details(top)).done()
                    and not found.exception()
                ):
                    tops[name] = found.result()
            return tops
        if (children := self._listings.get((top, inner))) is None:
            entries: list[Entry] = []
            while True:
                page = self._files._children(top, inner, len(entries))
                entries += page.entries
                if len(entries) >= page.total:
                    break
            entries.sort(key=lambda entry: f"{entry.path}/" if entry.kind == "folder" else entry.path)
            children = {entry.path.rpartition("/")[2]: entry for entry in entries}
            self._remember(top, inner, children)
        return children

    def _remember(self, top: Entry, folder: str, children: Children) -> None:
        with self._lock:
            if (top, folder) in self._listings:
                return
            self._cached_entries += len(children) + 1
            while self._listings and self._cached_entries > CACHED_ENTRIES_MAX:
                self._cached_entries -= len(self._listings.pop(next(iter(self._listings)))) + 1
            self._listings[top, folder] = children

    def _request_details(self, top: Entry) -> Future[Entry]:
        """Look up a shared single file in the background. Each has a manifest of its own, which may be unavailable."""

        def look_up() -> Entry:
            with timeout(DETAILS_SECONDS_MAX):
                return self._files._look_up(top, "")

        with self._lock:
            found, asked_at = self._details.get(top, (None, 0.0))
            is_due = time.monotonic() > asked_at + DETAILS_RETRY_SECONDS
            if found is None or (is_due and found.done() and found.exception()):
                found = self._threads.submit(look_up)
                self._details[top] = found, time.monotonic()
            return found
