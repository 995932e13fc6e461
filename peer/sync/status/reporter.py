"""Sends this device's sync reports to the trackers, where `trimaran rollout` reads them.

A report describes the shares of one group as of one revision of the trackers' state. The trackers treat any
later version as being fetched, so a report stays true when a version appears. That matters because every new
report is a write to the trackers' Raft log.

A report has a bounded size, however many shares the group has. `SyncReport` describes its parts.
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
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError, Unavailable
from peer.errors import is_rejection
from peer.home.saved_setting import SavedSetting
from peer.home.state_db import StateDatabase
from peer.settings import Timings
from state_machine import limits
from state_machine.schema.sync_reports import (
    SyncNote,
    SyncReport,
    SyncSpan,
    SyncStatus,
    notes_bytes,
)
from trimaran.formatting import printable
from trimaran.network.backoff import backoff_seconds
from trimaran.tasks import wait_for_event

log = logging.getLogger("trimaran.peer.sync")

# The pause after a report. It grows by the same amount for each share that is being fetched.
PAUSE_SECONDS: Final = 0.1
# An unchanged report is repeated within this time, because the trackers may have lost it.
REPEAT_SECONDS: Final = 600.0
RETRY_SECONDS: Final = 0.5  # The initial backoff after a transient error.
FLUSH_SECONDS_MAX: Final = 5.0
# The prefix of the setting that stores `Reporter._listed`. The user's name follows it.
_SETTING: Final = "reported/"
_random = random.Random()  # noqa: S311 - jitter


class ShareStatus(NamedTuple):
    """This device's sync status for the newest version (the head) of one share."""

    shared_at: str  # When the head was published. Newer shares have priority in a report.
    version: int
    sync_status: SyncStatus
    reason: str = ""  # The reason for the status, or "". Other members of the group can read it.
    share_id: int = 0  # Spans refer to it.
    shared_by: str = ""  # The member who published the head.
    # The revision of the share's last change. It is never sent, but makes a share that was deleted and
    # restored compare unequal in `GroupSyncStatus.adds_to`.
    modified_revision: int = 0

    @classmethod
    def from_file(cls, head: t.FileView, sync_status: SyncStatus, reason: str) -> ShareStatus:
        return cls(
            head.shared_at,
            head.version,
            sync_status,
            reason,
            head.share_id,
            head.shared_by,
            head.modified_revision,
        )


class GroupSyncStatus(Struct, frozen=True):
    """This device's sync status for every share of one group, before it is compressed into a report."""

    seen_revision: int  # The revision of the trackers' state at which the shares were listed.
    files: Mapping[str, ShareStatus]  # The status of each share, by name.
    has_patterns: bool = False  # Include or exclude patterns apply, so a partial folder may count as stored.
    failure: str = ""  # Why no share can be synced, or "". If it is set, every share is reported as failed.
    tagged: Mapping[
        tuple[str, str], ShareStatus
    ] = {}  # The mirrors that follow a tag, by share name and tag.

    def report(self) -> SyncReport:
        """Encode the status as a report that is within the trackers' size limits.

        Notes go to the newest shares that are fetching or failed, and then to the newest unwanted shares.
        Spans and `others` cover the remaining shares.
        """
        tag_notes = [
            SyncNote(name, status.sync_status, _line(status.reason), tag)
            for (name, tag), status in self.tagged.items()
        ]
        if self.failure:
            return SyncReport(
                self.seen_revision, tuple(tag_notes), others="failed", reason=_line(self.failure)
            )
        behind = [name for name, file in self.files.items() if file.sync_status in ("fetching", "failed")]
        unwanted = [name for name, file in self.files.items() if file.sync_status == "unwanted"]
        names = self._newest(behind, limits.SYNC_NOTES_MAX)
        names += self._newest(unwanted, limits.SYNC_NOTES_MAX - len(names))
        # Names may use half of the byte limit, which leaves the rest for reasons. `names` is in order of
        # priority, so the least important name is dropped first.
        while notes_bytes((name, "") for name in names) > limits.SYNC_NOTES_BYTES_MAX // 2:
            names.pop()
        named, is_all_named = set(names), len(names) == len(behind) + len(unwanted)
        # If every share that is not done has a note, `_spans([])` yields no spans and the default "done".
        without_note = (
            [] if is_all_named else [file for name, file in self.files.items() if name not in named]
        )
        spans, others = _spans(without_note)
        reasons = dict.fromkeys(names, "")
        # Add the reasons in order of priority. A note whose reason does not fit is sent without it.
        for name in names:
            with_reason = reasons | {name: _line(self.files[name].reason)}
            if notes_bytes(with_reason.items()) <= limits.SYNC_NOTES_BYTES_MAX:
                reasons = with_reason
        notes = [
            SyncNote(name=name, sync_status=self.files[name].sync_status, reason=reasons[name])
            for name in sorted(names)
        ]
        return SyncReport(
            seen_revision=self.seen_revision,
            notes=(*tag_notes, *notes),
            others=others,
            reason="too many files to report this one" if others == "fetching" else "",
            has_patterns=self.has_patterns,
            spans=tuple(spans),
        )

    def _newest(self, names: Iterable[str], count: int) -> list[str]:
        """Return the `count` most recently published shares among `names`, newest first."""
        return heapq.nlargest(count, names, key=lambda name: self.files[name].shared_at)

    def adds_to(self, sent: GroupSyncStatus) -> bool:
        """Return whether this status needs a new report, given that the trackers have accepted `sent`.

        The trackers infer "fetching", without a reason, for every version that was published after
        `sent.seen_revision`. A new version with exactly that status therefore needs no report. Shares that
        exist only in `sent` are not compared, because they have been deleted or renamed.
        """
        if self.tagged != sent.tagged:
            return True
        # A failure covers all shares up to its revision, so only its text and that revision matter.
        if self.failure or sent.failure:
            return (self.failure, self.seen_revision) != (sent.failure, sent.seen_revision)
        is_fetching_new = False
        for name, file in self.files.items():
            if file != (before := sent.files.get(name)):
                is_new_version = before is None or before.version != file.version
                # The trackers can infer neither a change to a known version, nor any other status of a new
                # version.
                if not is_new_version or (file.sync_status, file.reason) != ("fetching", ""):
                    return True
                is_fetching_new = True
        # A newer revision is worth reporting even if no status has changed, because the trackers show a share
        # that changed after `sent` as fetching. While a new version is being fetched, that can wait for the
        # report of its outcome.
        needs_newer_revision = self.seen_revision > sent.seen_revision and not is_fetching_new
        return needs_newer_revision or self.has_patterns != sent.has_patterns


def _spans(files: list[ShareStatus]) -> tuple[list[SyncSpan], SyncStatus]:
    """Compress the status of `files` into at most `SYNC_SPANS_MAX` spans. Return the spans and `others`.

    `others` is the status of the shares outside the spans. The first encoding that fits is used:

    - "done", with a span for everything else. This is exact.
    - "unwanted", with spans only for fetching and failed shares. Done and unwanted shares both fall outside
      the spans, but the trackers can tell them apart: they count a share as done if this device has announced
      it.
    - "fetching", with as many of the other spans as fit. This loses information, but never reports a share as
      done when it is not.
    """
    by_id: dict[int, SyncStatus] = {file.share_id: file.sync_status for file in files}
    # Run-length encode the statuses in order of id. A span may also cover the id of a share that has a note,
    # which is harmless because the note takes precedence.
    spans: list[SyncSpan] = []
    for sync_status, run in groupby(sorted(by_id), key=by_id.__getitem__):
        ids = list(run)
        spans.append(SyncSpan(first_file_id=ids[0], last_file_id=ids[-1], sync_status=sync_status))
    not_done = [span for span in spans if span.sync_status != "done"]
    if len(not_done) <= limits.SYNC_SPANS_MAX:
        return not_done, "done"
    behind = [span for span in not_done if span.sync_status != "unwanted"]
    if len(behind) <= limits.SYNC_SPANS_MAX:
        return behind, "unwanted"
    # Not all spans fit. Choose them round-robin among the publishers, each starting with their newest share,
    # so that one member's shares cannot crowd out another's.
    first_ids = [span.first_file_id for span in spans]
    # For each publisher, an ordered set of the indexes in `spans` that contain their shares, newest first.
    by_member: defaultdict[str, dict[int, None]] = defaultdict(dict)
    for file in sorted(files, key=lambda file: file.shared_at, reverse=True):
        if by_id[file.share_id] != "fetching":
            by_member[file.shared_by][bisect_right(first_ids, file.share_id) - 1] = None
    # Sorting the (rank, span index) pairs puts every member's first choice before any second choice.
    round_robin = sorted(ranked for indexes in by_member.values() for ranked in enumerate(indexes))
    chosen = list(dict.fromkeys(index for _, index in round_robin))[: limits.SYNC_SPANS_MAX]
    return [spans[index] for index in sorted(chosen)], "fetching"


def _line(text: str) -> str:
    """Make a reason printable, and truncate it to the length that the trackers accept."""
    return printable(text)[: limits.MESSAGE_CHARS_MAX]


class _Row(Struct):
    """The delivery state of one group's report. Times are from `time.monotonic`."""

    # The latest status. None asks the trackers to delete this device's report.
    wanted: GroupSyncStatus | None = None
    # The status that the trackers last accepted. None if that was a deletion, or if they have accepted
    # nothing from this daemon yet.
    sent: GroupSyncStatus | None = None
    # Whether the trackers are believed to still have `sent`. It is cleared when a request starts and by
    # `Reporter.repeat`, and set when a request is accepted. While it is false, even an unchanged status is
    # sent.
    is_sure: bool = False
    # Whether a request has started since the last accepted one. Such a request may still be applied later,
    # even if it timed out or was cancelled, so the next request must not set `is_repeated`.
    has_failed: bool = False
    revision: int = 0  # The revision in the trackers' last response, for the next compare-and-set.
    rejection: str = ""  # The message of the last rejection. It is cleared when a report is accepted.
    failures: int = 0  # The number of consecutive failed attempts, which determines the backoff.
    not_before: float = 0.0  # The report loop sends nothing before this time. `Reporter.flush` ignores it.
    repeat_at: float = 0.0  # When to send the report again even if nothing has changed.

    def pause(self, seconds: float) -> None:
        self.not_before = time.monotonic() + seconds


class Reporter:
    """Delivers the latest status of each group, by name, with rate limiting, retries and periodic repeats."""

    def __init__(
        self, client: TrackerClient, database: StateDatabase, peer_id: str, user: str, timings: Timings
    ) -> None:
        self._client = client
        self._peer_id = peer_id
        self._pause_seconds_max = timings.status_report_seconds
        self._rows: dict[str, _Row] = {}
        # `_listed` holds the groups for which the trackers may have a report from this device. It is saved,
        # so that the report of a removed folder is deleted even if the daemon restarts first.
        self._setting = SavedSetting(
            database,
            _SETTING + user,
            lambda: msgspec.msgpack.encode(list(self._listed)),
        )
        self._listed = self._setting.load(set[str]) or set()
        self._changed = asyncio.Event()  # Wakes the report loop.
        self._sending = asyncio.Lock()  # Serializes the requests of the report loop and of `flush`.

    def set_report(self, group: str, findings: GroupSyncStatus | None) -> None:
        """Set what to report for a group, or None if this device does not sync it."""
        if findings is not None or group in self._rows or group in self._listed:
            self._rows.setdefault(group, _Row()).wanted = findings
            self._changed.set()

    def repeat(self, group: str | None = None) -> None:
        """Send the report of a group again soon, even if it is unchanged. None means all groups.

        The trackers drop the reports of devices that were removed, or offline for a long time.
        """
        for name, row in self._rows.items():
            if group in (None, name):
                row.is_sure, row.not_before = False, 0.0
        self._changed.set()

    def rejection(self, group: str) -> str:
        """Return why the trackers have rejected the report of a group, or "" if they have not."""
        return self._rows[group].rejection if group in self._rows else ""

    async def flush(self, group: str) -> None:
        """Send a group's report now if one is needed, so that the user's next command sees it.

        This is a best effort: errors and timeouts are left to the report loop.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_SECONDS_MAX):
                await self._send(group)

    async def run_report_loop(self, synced_groups: Iterable[str]) -> None:
        """Send reports as they become due, until cancelled.

        `synced_groups` names the groups that this device receives at startup. Reports that an earlier daemon
        left for any other group are deleted.
        """
        for group in self._listed.difference(synced_groups):
            self._rows.setdefault(group, _Row())
        while True:
            self._changed.clear()
            started = time.monotonic()
            for group, row in list(self._rows.items()):
                if started >= row.not_before:
                    await self._send(group)
            now = time.monotonic()
            # Sleep until a status changes or the next deadline. Deadlines up to `started` are ignored,
            # because this pass has handled them, or `not_before` defers them.
            deadlines = (
                deadline for row in self._rows.values() for deadline in (row.not_before, row.repeat_at)
            )
            await wait_for_event(
                self._changed,
                min((deadline - now for deadline in deadlines if deadline > started), default=None),
            )

    async def _send(self, group: str) -> None:
        """Send a group's report if it has changed or is due for a repeat, and schedule the next attempt.

        Errors from the trackers are recorded in the group's row, and are not raised.
        """
        async with self._sending:
            if (row := self._rows.get(group)) is None:
                return
            findings, sent = row.wanted, row.sent
            has_changed = findings is None or sent is None or findings.adds_to(sent)
            if not has_changed and row.is_sure and time.monotonic() < row.repeat_at:
                return
            try:
                # A plain repeat sends `sent` again, because the trackers do not write an identical report to
                # their log. After a failure they write in any case, so the latest status is sent.
                await self._put(group, row, findings if has_changed or row.has_failed else sent)
            except TrackerError as error:
                row.failures += 1
                if not is_rejection(error):
                    row.pause(backoff_seconds(row.failures, RETRY_SECONDS, self._pause_seconds_max, _random))
                    return
                # A rejection, such as a limit on syncing devices, is likely to last, so it gets a longer
                # backoff.
                if error.message != row.rejection:
                    log.info("the trackers do not list this device as syncing %s: %s", group, error.message)
                row.rejection = error.message
                row.pause(backoff_seconds(row.failures, 1.0, REPEAT_SECONDS, _random))
            else:
                # Pause longer while many shares are downloading, so that one report covers several of them.
                shares = findings.files.values() if findings else ()
                fetching_count = sum(share.sync_status == "fetching" for share in shares)
                row.pause(min(PAUSE_SECONDS * (1 + fetching_count), self._pause_seconds_max))
            # The deletion was accepted or definitively rejected. Forget the group, unless `set_report` has
            # supplied a new status during the request.
            if findings is None and row.wanted is None:
                del self._rows[group]
                await self._set_listed(group, is_listed=False)

    async def _put(self, group: str, row: _Row, findings: GroupSyncStatus | None) -> None:
        """Store `findings` at the trackers, or delete the report for None, and update `row`.

        The request is a compare-and-set: it is not accepted if the stored report was written after
        `after_revision`, so a delayed request cannot overwrite a newer report. The caller must hold
        `_sending`. Raises `TrackerError`.
        """
        # Save the group first, because the request may take effect even if the daemon crashes during it.
        await self._set_listed(group, is_listed=True)
        # `is_repeated` does not mean that the content is the same. It promises that no earlier request is in
        # flight, which allows the trackers to skip the write if they already have this report.
        report, is_repeated = findings.report() if findings else None, not row.has_failed
        # Assume failure until the request is accepted, so that the flags are right after an error or a
        # cancellation.
        row.is_sure, row.has_failed = False, True
        # The first attempt fails if the trackers have a newer report that this daemon does not know of. The
        # second attempt uses the revision from that response, and replaces that report.
        for _ in range(2):
            after_revision = max(row.revision, findings.seen_revision if findings else 0)
            response = await self._client.put_sync_report(
                group, self._peer_id, report, after_revision, is_repeated=is_repeated
            )
            row.revision = response.revision
            if response.accepted:
                break
        else:
            raise Unavailable("a concurrent report took precedence")
        row.has_failed = False
        row.sent, row.is_sure, row.failures, row.rejection = findings, True, 0, ""
        row.repeat_at = time.monotonic() + REPEAT_SECONDS * _random.uniform(0.7, 1.0)

    async def _set_listed(self, group: str, *, is_listed: bool) -> None:
        """Add a group to `_listed` or remove it, and save any change. A failed save is only logged."""
        if (group in self._listed) != is_listed:
            self._listed ^= {group}
            self._setting.mark_changed()
            await self._setting.save()
