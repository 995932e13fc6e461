"""The current files of a followed group, and which of them a peer offers. `follower.py` tells it what it hears."""

from __future__ import annotations

from collections.abc import Iterable

from cluster.api import types as t


class GroupFiles:
    def __init__(self) -> None:
        self.is_listed = False
        self.revision = 0  # of the trackers' state; `by_name` has all that was shared until then
        self.by_name: dict[str, t.FileView] = {}
        self._names_by_manifest: dict[str, set[str]] = {}
        # Names of whose current version the trackers have named a peer since the last attempt began.
        self.offered: set[str] = set()
        self.touched: set[str] = set()  # names that must be decided again
        self.unplanned: set[str] = set()  # names that were published after the last whole plan was begun

    def has(self, file: t.FileView) -> bool:
        """Whether this is the current version of its name."""
        return file.name in self._names_by_manifest.get(file.manifest_id, ())

    def put(self, name: str, file: t.FileView | None) -> None:
        """Set the current version of a name; None if it has none."""
        if (before := self.by_name.pop(name, None)) is not None:
            self._names_by_manifest[before.manifest_id].discard(name)
            if not self._names_by_manifest[before.manifest_id]:
                del self._names_by_manifest[before.manifest_id]
            if file is None or file.manifest_id != before.manifest_id:
                self.offered.discard(name)
        if file is not None:
            self.by_name[name] = file
            self._names_by_manifest.setdefault(file.manifest_id, set()).add(name)
            self.note_peers([file])
        self.touched.add(name)

    def note_peers(self, files: Iterable[t.FileView]) -> None:
        for file in files:
            if (file.seeders or file.leechers) and self.has(file) and file.name not in self.offered:
                self.offered.add(file.name)
                self.touched.add(file.name)

    def offer(self, manifest_id: str) -> bool:
        """Note that a version can be had, under each of its names. Return whether that is new."""
        names = self._names_by_manifest.get(manifest_id, set()) - self.offered
        self.offered |= names
        self.touched |= names
        return bool(names)
