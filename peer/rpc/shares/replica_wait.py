"""Implements `share --wait`, which blocks until a version is replicated."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import msgspec

from cluster.api import types as t
from peer.rpc.admin import groups
from peer.rpc.admin.replication import device_label, replicas
from peer.rpc.host import Host
from trimaran import reports as r
from trimaran.errors import (
    ConflictError,
    UnavailableError,
    UnfinishedError,
)
from trimaran.formatting import add_replica_command, format_count, format_time
from trimaran.hints import command_line

WAIT_SECONDS: Final = 0.25  # The initial polling interval.
WAIT_SECONDS_MAX: Final = 2.0


async def has_other_replica(host: Host, group: str) -> bool:
    """Return whether the group has an active replica on another device."""
    machine = (await host.engine()).agent.announcer.machine
    listed = [] if await groups.is_missing(host, group) else (await replicas(host, group)).replicas
    return any(replica.counts and replica.machine != machine for replica in listed)


async def require_other_replica(host: Host, group: str) -> None:
    if not await has_other_replica(host, group):
        raise ConflictError(
            f"{group} has no replica on another device to wait for. Nothing was shared.",
            code="no-replica",
            hint=f"Omit --wait, or first add a replica on another device: {add_replica_command(group)}",
        )


async def wait_for_replicas(
    host: Host,
    shared: r.ShareResult,
    timeout_seconds: float | None,
    on_progress: r.OnProgress,
    *,
    needs_all: bool = True,
) -> r.ShareResult:
    """Poll the trackers until a version has reached the group's replication factor, and return the updated report.

    Without `needs_all`, one replica is enough.
    If the share is queued because the trackers are offline, this first waits for its publication. Raises
    `UnfinishedError` on timeout, and `ConflictError` if waiting cannot succeed.
    """
    engine = await host.engine()
    group, name = shared.group, shared.name
    pause_seconds = WAIT_SECONDS
    published = engine.sync.shares.queued_outcome(group, name) if shared.is_waiting else None
    waiting = r.Progress(
        group=group,
        name=name,
        state=r.State.WAITING,
        done_bytes=0,
        size_bytes=0,
        message="queued until a tracker is reachable" if published else "no tracker is reachable",
    )
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds):
            if shared.is_waiting:
                while published and not published.done():
                    on_progress(waiting)
                    # Cancelling this call does not cancel the share.
                    await asyncio.wait({published}, timeout=WAIT_SECONDS)
                shared = msgspec.structs.replace(
                    _published(shared, published), is_group_new=shared.is_group_new
                )
                waiting = msgspec.structs.replace(waiting, message="no replica has it yet")
            while True:
                with suppress(UnavailableError):
                    # The holders omit this device if it uses an access key, whose copies do not count.
                    is_here = engine.offers.is_whole(
                        (engine.agent.credentials.require_group(group), shared.manifest_id)
                    )
                    answer = await host.read(t.ListCopies(group, name, version=shared.version))
                    if _is_replicated(
                        shared, answer, engine.agent.announcer.machine, is_here=is_here, needs_all=needs_all
                    ):
                        return msgspec.structs.replace(shared, replicas=answer.copies.replicas)
                    waiting = await _progress(host, shared, answer)
                on_progress(waiting)
                pause_seconds = min(pause_seconds * 1.1, WAIT_SECONDS_MAX)
                await asyncio.sleep(pause_seconds)
    if shared.is_waiting:
        raise UnfinishedError(
            f"{group}/{name} is not shared yet. It is queued until a tracker is reachable.",
            code="timeout",
            hint=f"Keep this device on and its daemon running: {command_line('start')}",
        )
    raise UnfinishedError(
        f"{group}/{name} is shared, but the wait for replicas timed out: {waiting.message}.",
        code="timeout",
        hint=f"Keep this device on. To see the replicas' progress: {command_line('ls', f'{group}/{name}', peers=True)}",
    )


def _published(
    queued: r.ShareResult, task: asyncio.Future[r.ShareResult | Exception] | None
) -> r.ShareResult:
    """Return the result of a queued share whose task has ended, or raise its error."""
    if task is None or task.cancelled():
        raise UnfinishedError(
            f"Stopped waiting for {queued.group}/{queued.name}: another command shared or unshared it, or the daemon logged in again.",
            code="unfinished",
            hint=f"Keep this device on, and check what it shares: {command_line('transfer list')}",
        )
    if isinstance(outcome := task.result(), Exception):
        raise outcome
    return outcome


def _is_replicated(
    shared: r.ShareResult, answer: t.CopiesResponse, machine: str, *, is_here: bool, needs_all: bool
) -> bool:
    """Return whether enough replicas hold the version. Raises `ConflictError` if waiting cannot help.

    `machine` is the machine id of this device, and `is_here` says whether it still has the version.
    """
    name, copies = f"{shared.group}/{shared.name}", answer.copies
    if not answer.holders and not is_here:
        raise ConflictError(
            f"{name} changed before version {shared.version} was replicated.",
            code="source-changed",
            hint="Share it again with --replace and --wait while nothing writes to it.",
        )
    if copies.replicas < (copies.wanted if needs_all else min(1, copies.wanted)):
        return False
    if not any(holder.is_in_replica and holder.machine != machine for holder in answer.holders):
        raise ConflictError(
            f"{name} is shared, but no replica on another device holds it.",
            code="no-replica",
            hint=f"Keep this device on, and check the group's redundancy: {command_line('status')}",
        )
    return True


async def _progress(host: Host, shared: r.ShareResult, answer: t.CopiesResponse) -> r.Progress:
    """Report how many replicas have the version, and which are offline or full.

    Raises `ConflictError` if every replica has the version, but they report too few distinct devices.
    """
    group, name, copies = shared.group, shared.name, answer.copies
    done = {holder.peer_id for holder in answer.holders if holder.is_in_replica}
    others = [
        replica
        for replica in (await replicas(host, group)).replicas
        if replica.counts and replica.peer_id not in done
    ]
    if not others and len(done) > copies.replicas:
        raise ConflictError(
            f"{group}/{name} is shared, but some of its replicas report the same device, so they count as "
            f"{copies.replicas} of {copies.wanted}.",
            code="same-device",
            hint=f"Keep this device on, and leave one replica per device: {command_line('replica list', group)}",
        )
    has = "has" if copies.replicas == 1 else "have"
    notes = [f"{copies.replicas} of {format_count(copies.wanted, 'replica')} {has} it"]
    notes += [f"{device_label(replica)} is full" for replica in others if replica.full]
    notes += [
        f"{device_label(replica)} is offline since {format_time(replica.offline_since)}"
        for replica in others
        if replica.offline_since
    ]
    return r.Progress(
        group=group,
        name=name,
        state=r.State.WAITING,
        done_bytes=round(shared.size_bytes * copies.replicas / copies.wanted),
        size_bytes=shared.size_bytes,
        message="; ".join(notes),
    )
