"""Status: the progress reports of downloads, and the rows of `ps` for downloads and shares.

The manager returns them to commands, and `completion_wait.py` reports the progress of a `get`. `saved_rows` makes the
rows from the home alone, while no peer runs in it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from cluster.api import types as t
from peer.bitfield import density_map
from peer.download.download import Download
from peer.download.driver import Contribution
from peer.home.home import Home
from peer.home.state_db import ShareRecord, StateDatabase
from peer.storage.piece_map import pieces_on_disk
from peer.strategy.events import WaitReason
from peer.swarm.swarm import Swarm
from trimaran.reports import Progress, PsRow, SourceReport, State

MAP_PARTS_MAX: Final = 100


def sources(contributions: Mapping[str, Contribution]) -> list[SourceReport]:
    """Return the peers that sent pieces, the largest contribution first."""
    senders: Iterable[tuple[str, Contribution]] = (
        (peer_id, contribution) for peer_id, contribution in contributions.items() if contribution.pieces
    )
    return [
        SourceReport(
            peer_id=peer_id, bytes=contribution.bytes, pieces=contribution.pieces, user=contribution.user
        )
        for peer_id, contribution in sorted(senders, key=lambda pair: (-pair[1].bytes, pair[0]))
    ]


def progress_of(download: Download) -> Progress:
    driver, record = download.driver, download.record
    state, reason = record.state, record.reason
    if download.is_running and driver is not None:
        if driver.is_held and driver.has_source:
            state = State.QUEUED
        elif driver.waiting is not None:
            state, reason = State.WAITING, driver.wait_message
    done_bytes = download.done_bytes()
    rate = driver.bytes_per_second() if driver is not None and download.is_running else 0.0
    return Progress(
        group=record.group,
        name=record.name,
        state=state,
        done_bytes=done_bytes,
        size_bytes=record.size_bytes,
        rate_bytes_per_second=rate,
        seconds_left=(record.size_bytes - done_bytes) / rate if rate > 0 else None,
        peers=len(driver.scheduler.connected_peers) if driver is not None else 0,
        sources=sources(driver.sources) if driver is not None else [],
        message=reason,
        arriving_bytes=sum(each.received_bytes for each in driver.scheduler.requests) if driver else 0,
        peers_are_busy=driver is not None and driver.waiting is WaitReason.BUSY,
    )


def waiting_for_manifest(file: t.FileView, reason: str) -> Progress:
    """Progress of a download that has no manifest yet."""
    return Progress(
        group=file.group,
        name=file.name,
        state=State.WAITING,
        done_bytes=0,
        size_bytes=file.size_bytes,
        rate_bytes_per_second=0.0,
        seconds_left=None,
        peers=0,
        sources=[],
        message=reason,
    )


def reading_target(file: t.FileView) -> Progress:
    """Progress of a `get` whose target exists, and is being hashed."""
    return msgspec.structs.replace(
        waiting_for_manifest(file, "reading what is there already"), state=State.VERIFYING
    )


def row_of_download(download: Download) -> PsRow:
    progress = progress_of(download)
    row = PsRow(
        group=progress.group,
        name=progress.name,
        state=progress.state,
        done_bytes=progress.done_bytes,
        size_bytes=progress.size_bytes,
        rate_bytes_per_second=progress.rate_bytes_per_second,
        peers=progress.peers,
        manifest_id=download.record.manifest_id,
        path=download.record.path,
        reason=progress.message,
        piece_map=density_map(download.complete_pieces(), download.manifest.pieces, MAP_PARTS_MAX),
    )
    return row if download.driver is None else _with_uploads(row, download.driver.swarm)


def row_of_share(record: ShareRecord, swarm: Swarm | None) -> PsRow:
    row = _row_of_record(record)
    if swarm is None:
        return row
    if record.state is State.CHANGED and swarm.content.path == Path(record.path):
        row = msgspec.structs.replace(row, done_bytes=swarm.manifest.layout.size_of(swarm.have))
    return _with_uploads(msgspec.structs.replace(row, peers=len(swarm.connections)), swarm)


def _with_uploads(row: PsRow, swarm: Swarm) -> PsRow:
    rate = swarm.upload_rate.bytes_per_second(asyncio.get_running_loop().time())
    return msgspec.structs.replace(row, uploaded_bytes=swarm.uploaded_bytes, upload_bytes_per_second=rate)


def saved_rows(home: Home, database: StateDatabase) -> list[PsRow]:
    """Return the rows of a home in which no peer runs. Blocks."""
    return [
        _saved_download_row(home, record) if record.part else _saved_share_row(record)
        for record in database.records()
    ]


def state_when_stopped(record: ShareRecord) -> State:
    """Return the state of a download that does not run. After a kill, its record still says that it runs."""
    return record.state if record.state in (State.PAUSED, State.FAILED) else State.WAITING


def _saved_share_row(record: ShareRecord) -> PsRow:
    row = _row_of_record(record)
    if record.state is State.COMPLETE and not os.path.lexists(record.path):
        return msgspec.structs.replace(row, state=State.MISSING, reason=f"{record.path} is gone")
    return row


def _saved_download_row(home: Home, record: ShareRecord) -> PsRow:
    row = msgspec.structs.replace(_row_of_record(record), done_bytes=0)
    manifest = home.load_manifest(record.manifest_id)
    if manifest is None:
        return row
    have = pieces_on_disk(Path(record.map), manifest.pieces)
    layout, state = manifest.layout, state_when_stopped(record)
    return msgspec.structs.replace(
        row,
        state=state,
        reason=record.reason or ("no peer runs in this home" if state is State.WAITING else ""),
        done_bytes=layout.size_of(have),
        piece_map=density_map(have, manifest.pieces, MAP_PARTS_MAX),
    )


def _row_of_record(record: ShareRecord) -> PsRow:
    """Return the row of a share. `done_bytes` is the size, unless the shared file was edited or is missing. A share
    that waits, for example because its group was lost, is complete."""
    return PsRow(
        group=record.group,
        name=record.name,
        state=record.state,
        done_bytes=record.size_bytes if record.state in (State.COMPLETE, State.WAITING) else 0,
        size_bytes=record.size_bytes,
        rate_bytes_per_second=0.0,
        peers=0,
        manifest_id=record.manifest_id,
        path=record.path,
        reason=record.reason,
        is_removed=record.is_removed,
    )
