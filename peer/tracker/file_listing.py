"""Merges a group's paginated file list with the events that arrive while it is being fetched.

A large list takes many requests and may fail. The event stream carries revocations, so it must not wait for
the list. `GroupWatch` records file events here instead, and they are merged in once the list is complete.
"""

from __future__ import annotations

import asyncio

import msgspec

from cluster.api import types as t


class FileListing:
    """One file listing in progress. Use only from the event loop."""

    def __init__(self, task: asyncio.Task[None]) -> None:
        self.task = task
        self.response: t.FilesResponse | None = None
        # Maps a file name to its latest event's revision and the resulting file, or None if it was removed.
        self.changes: dict[str, tuple[int, t.FileView | None]] = {}

    def record(self, event: t.WatchEvent, revision: int) -> None:
        """Record a `file.*` event. Raises `msgspec.ValidationError`."""
        name = event.path.rpartition("/")[2]
        file = None if event.type == "file.removed" else msgspec.convert(event.value, t.FileView)
        self.changes[name] = (revision, file)
        if event.type == "file.renamed":
            self.changes[event.value["old_name"]] = (revision, None)

    def result(self, stream_revision: int) -> t.FilesResponse | None:
        """Return the merged list, or None if the list or the stream is not far enough yet.

        All events up to `stream_revision` must have been recorded.
        """
        response = self.response
        # Pages are read at different revisions. They are consistent only once the events up to the last
        # page's revision are merged.
        if response is None or stream_revision < response.last_revision:
            return None
        files: dict[str, t.FileView | None] = {file.name: file for file in response.files}
        for name, (revision, file) in self.changes.items():
            if revision > response.revision:
                files[name] = file
        return t.FilesResponse(
            files=[file for file in files.values() if file is not None],
            revision=max(response.revision, stream_revision),
        )
