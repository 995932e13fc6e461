"""Adds to a synced folder's status what only the trackers know: which other devices have its shares, or need them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cluster.api import types as t
from peer.rpc.host import Host
from peer.tracker.agent import SILENCE_SECONDS_MAX
from trimaran.errors import TrimaranError
from trimaran.formatting import format_user
from trimaran.reports import Device, SyncFolder, SyncState

SHARES_MAX: Final = 10  # Each share that is examined costs two requests.
NO_SOURCE_CODES: Final = ("no-peers", "missing-pieces", "unreachable", "stalled")


async def add_devices(host: Host, peer_id: str, report: SyncFolder) -> None:
    """Fill in `only_copies` and `waiting_for`, as far as the trackers answer in time.

    A folder that only receives causes no request unless it is stalled, because fleets poll their status.
    """
    stalled = [share.name for share in report.skipped if share.code in NO_SOURCE_CODES]
    with suppress(TrimaranError, TimeoutError):
        async with asyncio.timeout(SILENCE_SECONDS_MAX):
            for name in (stalled + await _possible_only_copies(host, report))[:SHARES_MAX]:
                for device in await _awaited_devices(host, peer_id, report, name, is_stalled=name in stalled):
                    label = f"{format_user(device.user)}/{device.device}" + (
                        " (offline)" if device.offline_since else ""
                    )
                    if device.peer_id != peer_id and label not in report.waiting_for:
                        report.waiting_for.append(label)


async def _possible_only_copies(host: Host, report: SyncFolder) -> list[str]:
    """Return the names of the shares for which a publishing folder may be the only source, newest first."""
    if not report.publishes:
        return []
    if report.is_single_share:
        return [report.name]
    listing = await host.read(t.ListFiles(report.group, copies=True))
    newest_first = sorted(listing.files, key=lambda head: -head.version_id)
    return [head.name for head in newest_first if head.copies and head.copies.all <= 1]


async def _awaited_devices(
    host: Host, peer_id: str, report: SyncFolder, name: str, *, is_stalled: bool
) -> Sequence[Device]:
    """Return the sources of a stalled share, or the devices that need an only copy, which is added to `report`."""
    response = await host.read(t.ListCopies(report.group, name))
    holder_ids = {holder.peer_id for holder in response.holders}
    awaits_skipped_version = is_stalled and peer_id in holder_ids
    if (response.copies.uncounted or holder_ids - {peer_id}) and not awaits_skipped_version:
        return response.holders if is_stalled else []
    devices = (await host.read(t.ShowRollout(report.group, name))).rollout.devices
    if is_stalled:
        # The head has skipped, or builds on, content that an absent device never sent.
        return [device for device in devices if device.offline_since]
    if not response.holders and report.sync_state is not SyncState.UP_TO_DATE:
        return []  # This device lacks a part of the version too.
    report.only_copies.append(name)
    return [device for device in devices if device.sync_status not in ("done", "unwanted", "failed")]
