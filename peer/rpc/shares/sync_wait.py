"""Waits for synced folders: for `sync wait`, and for their latest saves before `stop` and `rollout --wait`.

A save settles as usual, because a file that is still being written must not be published as if it were complete.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Annotated, Final

from msgspec import Meta

from cluster.api import types as t
from peer.home.records import FolderConfig
from peer.rpc.host import Host, handles
from peer.rpc.shares.sync_devices import add_devices
from peer.session.engine import Engine
from peer.sync.planning.situation import RunHook
from peer.sync.state.live_copy import LiveCopy
from peer.tracker.agent import SILENCE_SECONDS_MAX
from trimaran.daemon.lifecycle import PUBLISH_SECONDS_MAX
from trimaran.errors import (
    ConflictError,
    Exit,
    NoSpaceError,
    NotFoundError,
    TrimaranError,
    UnavailableError,
    UnfinishedError,
)
from trimaran.formatting import format_names, format_size, format_user
from trimaran.hints import command_line
from trimaran.reports import Device, Question, SyncFolder, SyncState
from trimaran.rpc.sync import Sync

POLL_SECONDS: Final = 0.1
PAUSE_FACTOR: Final = (
    5  # A poll pauses this many times as long as it took, which matters in very large groups.
)
NAMED_MAX: Final = 10  # The most paths that an error lists.
_TEMPORARY: Final = (SyncState.SYNCING, SyncState.WAITING, SyncState.OFFLINE, SyncState.STALLED)
# The exit codes for the reasons that are not conflicts.
_EXIT_CODES: Final = {
    "access-lost": Exit.DENIED,
    "login-ended": Exit.DENIED,
    "read-only": Exit.DENIED,
    "no-space": Exit.NO_SPACE,
    "over-quota": Exit.NO_SPACE,
}


async def settle(
    engine: Engine,
    folder: FolderConfig,
    *,
    only_saves: bool,
    patience_seconds: float,
    on_progress: Callable[[SyncFolder], None] = lambda report: None,
) -> SyncFolder:
    """Scan a folder, and return its report once it has done what it can. Raises `OSError`.

    With `only_saves`, that covers only the changes which this scan finds. The wait also ends when the folder has spent
    `patience_seconds` waiting since it last downloaded anything.
    """
    saves = await _scan(engine, folder)
    waited_seconds, was_idle = 0.0, False
    while True:
        started_at = time.monotonic()
        folder = _folder_at(engine, folder.path)
        report = await engine.sync.reports.folder_report(folder)
        for live, paths in saves.items():
            paths &= {*live.local.disk.changes, *live.local.disk.busy} - live.local.unsettled
        states = set(_activities(engine, folder, saves if only_saves else None))
        if not only_saves and report.sync_state in _TEMPORARY:
            states.add(report.sync_state)
        is_stuck = report.sync_state in (SyncState.PAUSED, SyncState.BLOCKED)
        # A report takes time, so it is final only if the folder was idle before it too.
        if (was_idle and not states) or is_stuck or waited_seconds >= patience_seconds:
            return report
        was_idle = not states
        if was_idle:
            continue
        on_progress(report)
        await asyncio.sleep(max(POLL_SECONDS, PAUSE_FACTOR * min(1.0, time.monotonic() - started_at)))
        if SyncState.SYNCING not in states or report.sync_state in (SyncState.OFFLINE, SyncState.STALLED):
            waited_seconds += time.monotonic() - started_at
        elif report.missing:
            waited_seconds = 0.0


async def _scan(engine: Engine, folder: FolderConfig) -> dict[LiveCopy, set[str]]:
    """Scan a folder, retry what has failed there, and return the unpublished paths of each working copy."""
    copies, saves = engine.sync.copies, {}
    for live in () if folder.is_paused else copies.in_folder(folder):
        if live.is_saved or not live.copy.share_id:  # Otherwise nothing has arrived yet.
            await engine.sync.scanner.scan(live)
        saves[live] = {*live.local.disk.changes, *live.local.disk.busy}
        for step_type, failure in list(live.failures.items()):
            if failure.retry_at < math.inf and step_type is not RunHook:
                del live.failures[step_type]
        copies.mark_dirty(live)
    return saves


def _activities(
    engine: Engine, folder: FolderConfig, saves: dict[LiveCopy, set[str]] | None
) -> Iterator[SyncState]:
    """Yield SYNCING or WAITING for each share that gets further by itself, or only for those with such `saves`.

    The folder's own state would not do, because a question or a skipped path hides the work on other paths.
    """
    for _, _, live, status, _ in engine.sync.reports.folder_shares(folder):
        is_working = status.state is SyncState.SYNCING or status.code == "checking"
        if saves is not None:
            if live is None or not saves.get(live) or engine.agent.trackers_unreachable:
                continue
            is_working = is_working and not saves[live].isdisjoint(live.local.disk.changes)
        if is_working:
            yield SyncState.SYNCING
        elif status.state in (SyncState.SYNCING, SyncState.WAITING) or (live and live.local.disk.busy):
            yield SyncState.WAITING


def _folder_at(engine: Engine, path: str) -> FolderConfig:
    """Return the present settings of a synced folder. Raises `NotFoundError`."""
    for folder in engine.sync.copies.all_folders():
        if folder.path == path:
            return folder
    raise NotFoundError(f"{path} is not synced on this device.", code="not-synced")


@handles(Sync._wait)
async def wait(
    host: Host,
    path: str,
    timeout_seconds: Annotated[float, Meta(ge=0)] | None,
    on_progress: Callable[[SyncFolder], None],
) -> SyncFolder:
    engine = await host.engine()
    folder = _folder_at(engine, path)
    patience_seconds = engine.timings.give_up_seconds if timeout_seconds is None else math.inf
    try:
        async with asyncio.timeout(timeout_seconds):
            if not folder.is_paused:
                await engine.agent.views.refresh_group(folder.group)
            report = await settle(
                engine, folder, only_saves=False, patience_seconds=patience_seconds, on_progress=on_progress
            )
    except TimeoutError:
        report = await engine.sync.reports.folder_report(folder)
        raise _unfinished(report, "Timed out", "timeout") from None
    _require_up_to_date(report)
    await add_devices(host, engine.peer_id, report)
    return report


def _require_up_to_date(report: SyncFolder) -> None:
    """Raise the `TrimaranError` that says why a folder has not published or received everything, if it has not."""
    state, target = report.sync_state, report.target
    if state is SyncState.PAUSED:
        resume = f"To resume: {command_line('sync resume', target)}"
        raise ConflictError(f"Syncing {target} is paused.", code="paused", hint=resume)
    if state in _TEMPORARY:
        raise _unfinished(report, "Gave up", report.reason_code or state.value)
    details = _details(report)
    if state is SyncState.NEEDS_ANSWER:
        if (question := report.questions[0]).kind == "no-space":
            raise no_space_error(report, question)
        raise ConflictError(
            f"{target} needs an answer. {question.message}",
            code="needs-answer",
            details=details,
            hint=f"To see the answers: {command_line('sync list')}",
        )
    if state is SyncState.UP_TO_DATE and _unpublished(report):
        raise ConflictError(
            f"{target} has changes in paths that this device leaves out.",
            code="partial",
            details=details,
            hint=f"Move the files out of the folder, or share them: {command_line('sync keep', 'PATH', share=True)}",
        )
    if state is not SyncState.UP_TO_DATE or details:
        code = report.reason_code or "partial"
        error = TrimaranError(
            f"{target} cannot be synced completely: {(report.reason or 'some paths are left out').rstrip('.')}.",
            exit_code=_EXIT_CODES.get(code, Exit.CONFLICT),
            code=code,
            details=details,
            hint=f"For details: {command_line('sync list')}",
        )
        raise error.at(report.folder) if isinstance(error, NoSpaceError) else error


def no_space_error(report: SyncFolder, question: Question) -> TrimaranError:
    return NoSpaceError(
        f"{report.target} needs an answer. {question.message}",
        code="no-space",
        details=tuple(f"{path} ({format_size(question.sizes[path])})" for path in question.paths[:NAMED_MAX]),
        hint=f"To see the answers: {command_line('sync list')}",
    ).at(report.folder)


def _unfinished(report: SyncFolder, outcome: str, code: str) -> TrimaranError:
    if report.sync_state is SyncState.OFFLINE:
        message = f"{outcome}: {report.target} is offline, because no tracker is reachable."
        return UnavailableError(message, code="cluster-unavailable", details=_details(report))
    reason = f" ({report.reason})" if report.reason else ""
    is_unchecked = report.sync_state is SyncState.UP_TO_DATE  # The time has run out during the scan.
    state = "still being checked" if is_unchecked else report.sync_state.value.replace("-", " ")
    return UnfinishedError(
        f"{outcome}: {report.target} is {state}{reason}.",
        code=code,
        details=_details(report),
        hint=f"Syncing continues. To wait again: {command_line('sync wait', report.target)}",
    )


def _details(report: SyncFolder) -> tuple[str, ...]:
    lines = [f"not published: {path}" for path in _unpublished(report)]
    lines += [f"missing: {path}" for path in report.missing]
    lines += [f"{path.path}: {path.reason}" for path in report.conflicts if path.code != "conflict"]
    lines += [
        f"{share.name}: {share.reason}"
        for share in (*report.skipped, *report.command_failures)
        if report.is_group_folder and not share.is_intentional
    ]
    return (*lines[:NAMED_MAX], "and more") if len(lines) > NAMED_MAX else tuple(lines)


def _unpublished(report: SyncFolder) -> list[str]:
    """Return some of the paths whose changes a folder should publish, and has not."""
    held = [path for question in report.questions if not question.sizes for path in question.paths]
    return sorted({*report.unpublished, *held}) if report.publishes else []


async def publishing_folders(host: Host, group: str, name: str) -> list[FolderConfig]:
    """Return this device's folders that publish a share. The engine starts only if there are any."""
    if host.running_engine is None:
        saved = await (await host.current_session()).synced_folders()
        if not any(folder.publishes and (folder.group, folder.name) == (group, name) for folder in saved):
            return []
    return [folder for folder in (await host.engine()).sync.folders.matching(group, name) if folder.publishes]


async def publish_saves(
    engine: Engine, folders: Sequence[FolderConfig], seconds_max: float | None
) -> list[str]:
    """Wait until folders have published what is saved in them now, and return a warning for each that has not."""

    async def publish(folder: FolderConfig) -> str:
        try:
            async with asyncio.timeout(seconds_max):
                patience_seconds = engine.timings.link_wait_seconds
                report = await settle(engine, folder, only_saves=True, patience_seconds=patience_seconds)
        except TimeoutError, OSError, NotFoundError:
            report = await engine.sync.reports.folder_report(folder)
            if not _unpublished(report):
                return f"{folder.path} could not be checked for unpublished changes."
        held = engine.sync.copies.held_paths(folder).items()
        issues = ((live.copy.parent / path).as_posix() for live, paths in held for path in paths)
        paths = sorted({*_unpublished(report), *issues})
        if not paths and folder.publishes and report.sync_state in (SyncState.BLOCKED, SyncState.STALLED):
            return f"Changes in {folder.path} cannot be published: {report.reason.rstrip('.')}."
        return f"Changes to {format_names(paths)} are not published." if paths else ""

    return list(filter(None, await asyncio.gather(*map(publish, folders))))


@handles(Sync._before_stop)
async def before_stop(host: Host) -> list[str]:
    if (engine := host.running_engine) is None:
        return []
    deadline = time.monotonic() + PUBLISH_SECONDS_MAX
    folders = [folder for folder in engine.sync.copies.all_folders() if folder.publishes]
    warnings = await publish_saves(engine, folders, PUBLISH_SECONDS_MAX)
    # The trackers store no content, so a version is of no use to the others until one of them has fetched it.
    heads = [
        share.head
        for folder in folders
        for share in engine.sync.reports.folder_shares(folder)
        if share.head and share.has_arrived and engine.agent.has_current_views
    ]
    unsent = await asyncio.gather(*(_hand_over(host, engine.peer_id, head, deadline) for head in heads))
    return [*warnings, *filter(None, unsent)]


async def _hand_over(host: Host, peer_id: str, head: t.FileView, deadline: float) -> str:
    """Wait while an online device needs a version that only this one has. Return a warning if any device still does."""
    devices: list[Device] = []
    with suppress(TimeoutError, TrimaranError):
        async with asyncio.timeout(max(SILENCE_SECONDS_MAX, deadline - time.monotonic())):
            while True:
                devices = await _dependent_devices(host, peer_id, head)
                if all(device.offline_since for device in devices):
                    break
                await asyncio.sleep(2 * POLL_SECONDS)
    if not devices:
        return ""
    names = format_names(sorted({f"{format_user(device.user)}/{device.device}" for device in devices}))
    return (
        f"Only this device has the current version of {head.group}/{head.name}. It has not reached {names}."
    )


async def _dependent_devices(host: Host, peer_id: str, head: t.FileView) -> list[Device]:
    """Return the synced devices and the replicas that can get a share's current version only from this device."""
    found = await host.read(t.ListCopies(head.group, head.name))
    # The devices of readers and access keys are only counted, and this one may be among them.
    other_uncounted = found.copies.uncounted - (0 if found.holders else 1)
    if other_uncounted > 0 or any(holder.peer_id != peer_id for holder in found.holders):
        return []
    rollout = (await host.read(t.ShowRollout(head.group, head.name))).rollout
    replicas = (await host.read(t.ListReplicas(head.group))).replicas
    devices: list[Device] = [
        device for device in rollout.devices if device.sync_status in ("fetching", "offline")
    ]
    devices += [replica for replica in replicas if replica.counts and not replica.full]
    return [device for device in devices if device.peer_id != peer_id]
