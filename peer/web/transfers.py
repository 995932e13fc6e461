"""Web UI documents about this device: its transfers, transfer rates, bandwidth limits and synced folders.

    transfer/GROUP/NAME/MANIFEST_ID   A row of the transfer list. Replicas are left out.
    copy/GROUP/NAME                   `is_part` if only some files of a shared folder are present.
    speed                             The total `down` and `up` rates, in bytes per second.
    limits                            The bandwidth limits.
    synced                            The list of synced folders.
    offers/GROUP                      The ids of the two-way folders that this device could sync; see `sync_offers`.
    unshared/GROUP                    The list of local files that nothing will publish; see `Unshared`.
    user_home                         The directory that their paths abbreviate as `~`.

The JavaScript looks documents up by these keys and field names, so change both together.
"""

from __future__ import annotations

import asyncio
import os
import time
from typing import Final

import msgspec

from peer.rpc.host import Host
from peer.rpc.shares import files, sync, sync_offers, unshared, working_copies
from peer.rpc.shares.range_reads import read_bytes_per_second
from peer.web.documents import DocumentStore
from trimaran.tasks import AsyncCallback

TRANSFERS_SECONDS: Final = 1.0
SYNCED_SECONDS: Final = 2.0
OFFERS_SECONDS: Final = 1.0
UNSHARED_SECONDS: Final = 2.0
RESCAN_PAUSE_FACTOR: Final = 100  # The pause after a scan, as a multiple of its duration.
TIME_FRACTION_MAX: Final = 0.02  # The fraction of wall-clock time that each polling loop may use.
PAUSE_SECONDS_MAX = 30.0  # One stalled poll must not stop the updates for minutes.


async def poll_transfers(store: DocumentStore, host: Host) -> None:
    async def update() -> None:
        rows = await files.list_transfers(host)
        store.replace_all(
            "transfer/",
            {
                f"{row.label}/{row.manifest_id}": row
                for row in working_copies.without_replica_rows(host, rows)
            },
        )
        store.replace_all("copy/", working_copies.partial_copies(host))
        # Count each manifest once, because several groups can share the same content.
        up = {row.manifest_id: row.upload_bytes_per_second for row in rows}
        down = sum(row.rate_bytes_per_second for row in rows) + read_bytes_per_second(host)
        store.put("speed", {"down": round(down), "up": sum(up.values())})
        store.put("limits", host.settings.limits)

    await _repeat(update, TRANSFERS_SECONDS)


async def poll_synced_folders(store: DocumentStore, host: Host) -> None:
    store.put("user_home", os.environ.get("HOME"))

    async def update() -> None:
        try:
            store.put("synced", await sync.list_folders(host))
        except BaseException:
            # The states are no longer kept current, so neither this tab nor the next one may trust them.
            folders = msgspec.to_builtins(store["synced"] or [])
            store.put("synced", [folder | {"sync_state": "unknown"} for folder in folders])
            raise

    await _repeat(update, SYNCED_SECONDS)


async def poll_offers(store: DocumentStore, host: Host) -> None:
    async def update() -> None:
        offers = {}
        for group in store.keys_below("group/"):
            shares = (store[f"file/{group}/{name}"] for name in store.keys_below(f"file/{group}/"))
            folders = {share["file_id"]: share["name"] for share in shares if share["is_two_way"]}
            offers[group] = sorted(await sync_offers.open_offers(host, group, folders))
        store.replace_all("offers/", offers)

    await _repeat(update, OFFERS_SECONDS)


async def poll_unshared(store: DocumentStore, host: Host) -> None:
    async def update() -> None:
        groups = store.keys_below("group/")
        store.replace_all("unshared/", {group: await unshared.find_unshared(host, group) for group in groups})

    await _repeat(update, UNSHARED_SECONDS)


async def rescan_downloads(host: Host) -> None:
    """Look for edits more often than the engine does, because the user who made them is looking at the web UI."""
    while True:
        started_at = time.monotonic()
        await unshared.rescan(host)
        await asyncio.sleep(max(UNSHARED_SECONDS, RESCAN_PAUSE_FACTOR * (time.monotonic() - started_at)))


async def _repeat(update: AsyncCallback, seconds_min: float) -> None:
    """Call `update` at most once every `seconds_min`, and less often if it is slow."""
    while True:
        started_at, cpu_before = time.monotonic(), time.process_time()
        await update()
        body_seconds = time.monotonic() - started_at
        rest_of_interval = seconds_min - body_seconds
        # Waiting for a tracker is not load.
        busy_seconds = min(body_seconds, time.process_time() - cpu_before)
        pause_to_limit_load = min(busy_seconds / TIME_FRACTION_MAX, PAUSE_SECONDS_MAX)
        await asyncio.sleep(max(rest_of_interval, pause_to_limit_load))
