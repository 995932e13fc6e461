"""Listing a group's files while the event stream is running.

A large list takes many requests, and may fail. The event stream carries revocations, so it must not wait for the list.
File events that arrive in the meantime are collected, and merged into the list when it is complete.
"""

from __future__ import annotations

import asyncio

import msgspec

from cluster.api import types as t


class FileListing:
    """One listing in progress. For the event loop only."""

    def __init__(self, task: asyncio.Task[None]) -> None:
        self.task = task
        self.response: t.FilesAnswer | None = None
        # By file name: the revision of the latest event, and the file after it. None means that the name is free.
        self.changes: dict[str, tuple[int, t.FileView | None]] = {}

    def record(self, event: t.WatchEvent, revision: int) -> None:
        """Record a `file.*` event. Raises `msgspec.ValidationError`."""
        name = event.path.rpartition("/")[2]
        file = None if event.type == "file.removed" else msgspec.convert(event.value, t.FileView)
        self.changes[name] = (revision, file)
        if event.type == "file.renamed":
            self.changes[event.value["old_name"]] = (revision, None)

    def result(self, stream_revision: int) -> t.FilesAnswer | None:
        """Return the files, given that all events up to `stream_revision` were recorded. None while it is too early."""
        response = self.response
        # Pages are read at different revisions. They agree with each other once the events between them are merged.
        if response is None or stream_revision < response.last_revision:
            return None
        files: dict[str, t.FileView | None] = {file.name: file for file in response.files}
        for name, (revision, file) in self.changes.items():
            if revision > response.revision:
                files[name] = file
        return t.FilesAnswer(
            files=[file for file in files.values() if file is not None],
            revision=max(response.revision, stream_revision),
        )
