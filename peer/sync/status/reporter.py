"""Sends this device's sync reports to the trackers, where `trimaran rollout` reads them.

A report describes the shares of one group as of one revision of the trackers' state. The trackers treat any later
version as being fetched, so a report stays true when a version appears, and a rollout costs one report per device.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import random
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import groupby
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.api.network.backoff import backoff_seconds
from cluster.api.tasks import wait_for_event
from cluster.client.errors import TrackerError, Unavailable
from peer.errors import is_rejection
from peer.home.saved_setting import SavedSetting
from peer.sharing.context import SharingContext
from state_machine import limits
from state_machine.schema.sync_reports import notes_bytes
from trimaran.formatting import printable

log = logging.getLogger("trimaran.peer.sync")

PAUSE_SECONDS: Final = 0.1  # After a report, and as much again for each share that is being fetched.
REPEAT_SECONDS: Final = 600.0  # Reports are repeated, because the trackers may have lost one.
RETRY_SECONDS: Final = 0.5
FLUSH_SECONDS_MAX: Final = 5.0
_SETTING: Final = "reported/"  # Followed by the user name.
_random = random.Random()  # noqa: S311 - jitter


class ShareStatus(NamedTuple):
    """How far this device is with the head of one share."""

    shared_at: str
    version: int
    sync_status: t.SYNC_STATUS
    why: str = ""
    file_id: int = 0
    shared_by: str = ""
    modified_revision: int = (
        0  # This distinguishes a share that was deleted and restored from what it was before.
    )

    @classmethod
    def from_file(cls, head: t.FileView, sync_status: t.SYNC_STATUS, why: str) -> ShareStatus:
        return cls(
            head.shared_at,
            head.version,
            sync_status,
            why,
            head.file_id,
            head.shared_by,
            head.modified_revision,
        )


class GroupSyncStatus(Struct, frozen=True):
    """The status of a group's shares by name, as of a revision. If `failure` is set, none of them can arrive."""

    seen_revision: int
    files: Mapping[str, ShareStatus]
    has_patterns: bool = False
    failure: str = ""

    def report(self) -> t.SyncReport:
        """Encode the findings. Notes name the newest shares that are not done, and id ranges cover the rest."""
        if self.failure:
            return t.SyncReport(seen_revision=self.seen_revision, others="failed", why=_line(self.failure))
        behind = [name for name, file in self.files.items() if file.sync_status in ("fetching", "failed")]
        unwanted = [name for name, file in self.files.items() if file.sync_status == "unwanted"]
        names = self._newest(behind, limits.SYNC_NOTES_MAX)
        names += self._newest(unwanted, limits.SYNC_NOTES_MAX - len(names))
        while notes_bytes((name, "") for name in names) > limits.SYNC_NOTES_BYTES_MAX // 2:
            names.pop()  # The other half of the space is for reasons.
        named, is_all_named = set(names), len(names) == len(behind) + len(unwanted)
        rest = [] if is_all_named else [file for name, file in self.files.items() if name not in named]
        spans, others = _spans(rest)
        whys = dict.fromkeys(names, "")
        for name in names:  # Older shares lose their reasons if not all of them fit.
            with_it = whys | {name: _line(self.files[name].why)}
            if notes_bytes(with_it.items()) <= limits.SYNC_NOTES_BYTES_MAX:
                whys = with_it
        notes = [
            t.SyncNote(name=name, sync_status=self.files[name].sync_status, why=whys[name])
            for name in sorted(names)
        ]
        return t.SyncReport(
            seen_revision=self.seen_revision,
            notes=notes,
            others=others,
            why="too many files to report this one" if others == "fetching" else "",
            has_patterns=self.has_patterns,
            spans=spans,
        )

    def _newest(self, names: Iterable[str], count: int) -> list[str]:
        return heapq.nlargest(count, names, key=lambda name: self.files[name].shared_at)

    def adds_to(self, sent: GroupSyncStatus) -> bool:
        """Whether these findings tell the trackers more than they infer from `sent`."""
        if self.failure or sent.failure:
            return (self.failure, self.seen_revision) != (sent.failure, sent.seen_revision)
        is_fetching_new = False
        for name, file in self.files.items():
            if file != (before := sent.files.get(name)):
                is_new = before is None or before.version != file.version
                if not is_new or (file.sync_status, file.why) != ("fetching", ""):
                    return True
                is_fetching_new = True
        # A newer revision confirms the shares that have changed on the trackers without changing their status here.
        has_moved = self.seen_revision > sent.seen_revision and not is_fetching_new
        return has_moved or self.has_patterns != sent.has_patterns


def _spans(files: list[ShareStatus]) -> tuple[list[t.SyncSpan], t.SYNC_STATUS]:
    """Return the ranges of share ids that have one status, and the status of the shares outside them.

    If there are too many ranges, the members take turns with their newest shares, so that none can crowd out the
    shares of another.
    """
    by_id: dict[int, t.SYNC_STATUS] = {file.file_id: file.sync_status for file in files}
    spans: list[t.SyncSpan] = []
    for sync_status, row in groupby(sorted(by_id), key=by_id.__getitem__):
        ids = list(row)
        spans.append(t.SyncSpan(first_file_id=ids[0], last_file_id=ids[-1], sync_status=sync_status))
    not_done = [span for span in spans if span.sync_status != "done"]
    if len(not_done) <= limits.SYNC_SPANS_MAX:
        return not_done, "done"
    behind = [span for span in not_done if span.sync_status != "unwanted"]
    if len(behind) <= limits.SYNC_SPANS_MAX:
        return behind, "unwanted"
    first_ids = [span.first_file_id for span in spans]
    by_member: defaultdict[str, dict[int, None]] = defaultdict(dict)  # Indexes in `spans`, newest first.
    for file in sorted(files, key=lambda file: file.shared_at, reverse=True):
        if by_id[file.file_id] != "fetching":
            by_member[file.shared_by][bisect_right(first_ids, file.file_id) - 1] = None
    by_turns = sorted(each for places in by_member.values() for each in enumerate(places))
    chosen = list(dict.fromkeys(place for _, place in by_turns))[: limits.SYNC_SPANS_MAX]
    return [spans[place] for place in sorted(chosen)], "fetching"


def _line(text: str) -> str:
    return printable(text)[: limits.MESSAGE_CHARS_MAX]


class _Row(Struct):
    """The report that the trackers should have for one group, and the one that they have. None means no report."""

    wanted: GroupSyncStatus | None = None
    sent: GroupSyncStatus | None = None
    is_sure: bool = False  # Whether they are known to have `sent`.
    has_failed: bool = False  # A failed report may still arrive.
    revision: int = 0  # Of their last response.
    rejection: str = ""
    failures: int = 0
    not_before: float = 0.0
    repeat_at: float = 0.0


class Reporter:
    """For the event loop only."""

    def __init__(self, context: SharingContext) -> None:
        self._context = context
        self._pause_seconds_max = context.timings.status_report_seconds
        self._rows: dict[str, _Row] = {}
        # The groups that may list this peer, so that `sync remove` reaches the trackers even after a restart.
        self._setting = SavedSetting(
            context.database,
            _SETTING + context.records_owner,
            lambda: msgspec.msgpack.encode(list(self._listed)),
        )
        self._listed = self._setting.load(set[str]) or set()
        self._changed = asyncio.Event()
        self._sending = asyncio.Lock()

    def set_report(self, group: str, findings: GroupSyncStatus | None) -> None:
        """Set what to report for a group, or None if this device does not sync it."""
        if findings is not None or group in self._rows or group in self._listed:
            self._rows.setdefault(group, _Row()).wanted = findings
            self._changed.set()

    def repeat(self, group: str | None = None) -> None:
        """Repeat the report of a group, or of all. The trackers forget devices that were away for long or removed."""
        for name, row in self._rows.items():
            if group in (None, name):
                row.is_sure, row.not_before = False, 0.0
        self._changed.set()

    def rejection(self, group: str) -> str:
        """Return why the trackers have rejected the report of a group, or "" if they have not."""
        return self._rows[group].rejection if group in self._rows else ""

    async def flush(self, group: str) -> None:
        """Try to report now, so that the user's next command sees it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_SECONDS_MAX):
                await self._send(group)

    async def run_report_loop(self, followed: Iterable[str]) -> None:
        for group in self._listed.difference(followed):
            self._rows.setdefault(group, _Row())
        while True:
            self._changed.clear()
            started = time.monotonic()
            for group, row in list(self._rows.items()):
                if started >= row.not_before:
                    await self._send(group)
            now = time.monotonic()
            times = (each for row in self._rows.values() for each in (row.not_before, row.repeat_at))
            await wait_for_event(
                self._changed, min((each - now for each in times if each > started), default=None)
            )

    async def _send(self, group: str) -> None:
        async with self._sending:
            if (row := self._rows.get(group)) is None:
                return
            findings, sent = row.wanted, row.sent
            is_news = findings is None or sent is None or findings.adds_to(sent)
            if not is_news and row.is_sure and time.monotonic() < row.repeat_at:
                return
            try:
                await self._put(group, row, findings if is_news or row.has_failed else sent)
            except TrackerError as error:
                row.failures += 1
                pause_seconds = backoff_seconds(row.failures, RETRY_SECONDS, self._pause_seconds_max, _random)
                if not is_rejection(error):
                    row.not_before = time.monotonic() + pause_seconds
                    return
                log.info("the trackers do not list this device as syncing %s: %s", group, error.message)
                row.rejection = error.message
                row.not_before = time.monotonic() + backoff_seconds(
                    row.failures, 1.0, REPEAT_SECONDS, _random
                )
            else:
                coming = (
                    sum(each.sync_status == "fetching" for each in findings.files.values()) if findings else 0
                )
                row.not_before = time.monotonic() + min(PAUSE_SECONDS * (1 + coming), self._pause_seconds_max)
            if findings is None and row.wanted is None:
                del self._rows[group]
                await self._set_listed(group, is_listed=False)

    async def _put(self, group: str, row: _Row, findings: GroupSyncStatus | None) -> None:
        """Raises TrackerError."""
        await self._set_listed(group, is_listed=True)
        report, is_repeated = findings.report() if findings else None, not row.has_failed
        row.is_sure, row.has_failed = False, True
        for _ in range(2):  # The second attempt supersedes a report that this daemon did not know of.
            after_revision = max(row.revision, findings.seen_revision if findings else 0)
            answer = await self._context.client.put_sync_report(
                group, self._context.peer_id, report, after_revision, is_repeated
            )
            row.revision = answer.revision
            if answer.accepted:
                break
        else:
            raise Unavailable("a concurrent report took precedence")
        row.has_failed = False
        row.sent, row.is_sure, row.failures, row.rejection = findings, True, 0, ""
        row.repeat_at = time.monotonic() + REPEAT_SECONDS * _random.uniform(0.7, 1.0)

    async def _set_listed(self, group: str, *, is_listed: bool) -> None:
        if (group in self._listed) != is_listed:
            self._listed ^= {group}
            self._setting.mark_changed()
            await self._setting.save()
