"""Status: the progress and the result of a download, and the rows of `ps`.

`saved_rows` makes the rows from the home alone, while no peer runs in it.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from peer.bitfield import density_map
from peer.download.download import Download
from peer.download.driver import Contribution
from peer.home.records import Copy, Selection, Update
from peer.home.state_db import StateDatabase
from peer.sharing.fetcher import NO_PEER_ONLINE, share_again
from peer.sharing.group_changes import TAKEN_OFF
from peer.storage.index import Reason
from peer.storage.plan import Selector
from peer.storage.trash import location
from peer.strategy.events import WaitReason
from peer.swarm.swarm import Swarm
from trimaran.formatting import format_names
from trimaran.reports import Conflict, DownloadResult, DownloadSource, Progress, State, Transfer

MAP_PARTS_MAX: Final = 100
_WAIT_CODES: Final = {
    WaitReason.NO_PEERS: "no-peers",
    WaitReason.NO_PEERS_NO_TRACKER: "no-peers",
    WaitReason.PIECES_MISSING: "missing-pieces",
    WaitReason.BUSY: "busy",
    WaitReason.REJECTED: "token-rejected",
    WaitReason.TOKEN_EXPIRED: "token-expired",
}


def sources(contributions: Mapping[str, Contribution]) -> list[DownloadSource]:
    """Return the peers that sent pieces, the largest contribution first."""
    return [
        DownloadSource(peer_id=peer_id, **msgspec.structs.asdict(each))
        for peer_id, each in sorted(contributions.items(), key=lambda pair: (-pair[1].bytes, pair[0]))
        if each.pieces
    ]


def progress_of(download: Download) -> Progress:
    driver, staging = download.driver, download.staging
    state, reason, done_bytes = download.state, download.update.reason, download.done_bytes
    code = download.reason_code
    if driver is not None and staging is not None:
        done_bytes = download.size_bytes - staging.missing_bytes
        if driver.is_held and driver.has_source:
            state = State.QUEUED
        elif driver.waiting is not None:
            state, code, reason = State.WAITING, _WAIT_CODES[driver.waiting], driver.wait_message
            if code == "no-peers" and driver.swarm.banned and not driver.scheduler.has_listed_peers:
                code = "wrong-pieces"
            if reason == NO_PEER_ONLINE and download.is_own_copy and not download.update.mode.is_automatic:
                reason += share_again(download.copy.path)
    elif state is State.VERIFYING:
        done_bytes = max(done_bytes, download.read_bytes)
        reason = "checking existing files" if download.read_bytes else ""
    done_bytes, rate = min(done_bytes, download.size_bytes), driver.bytes_per_second() if driver else 0.0
    return Progress(
        group=download.copy.group.name,
        name=download.copy.name,
        state=state,
        done_bytes=done_bytes,
        size_bytes=download.size_bytes,
        rate_bytes_per_second=rate,
        seconds_left=(download.size_bytes - done_bytes) / rate if rate > 0 else None,
        peers=len(driver.scheduler.connected_peers) if driver is not None else 0,
        sources=sources(download.sources),
        reason_code=code,
        message=reason,
        arriving_bytes=sum(each.received_bytes for each in driver.scheduler.requests) if driver else 0,
    )


async def get_report(download: Download, seconds: float, *, checksum: bool) -> DownloadResult:
    """Return the result of a complete download. If one file of a folder was selected, it names that file."""
    copy, update, manifest = download.copy, download.update, download.manifest
    assert manifest is not None
    path, is_file = Path(copy.path), manifest.kind == "file"
    if (
        update.selection != Selection()
        and update.selection.only
        and not is_file
        and not update.selection.has_name
    ):
        selector = Selector(update.selection)
        selected = await asyncio.to_thread(
            lambda: [e.path for e in manifest.files if selector.takes(f"/{e.path}")]
        )
        if is_file := len(selected) == 1:
            path /= selected[0]
    received_bytes = sum(each.bytes for each in download.sources.values())
    changes = [row for row in download.trashed if row.reason is Reason.CHANGED]
    return DownloadResult(
        group=copy.group.name,
        name=copy.name,
        path=str(path),
        size_bytes=download.size_bytes,
        manifest_id=manifest.id,
        version=update.version.number,
        verified=True,
        seconds=round(seconds, 6),
        received_bytes=received_bytes,
        reused_bytes=max(0, download.size_bytes - received_bytes),
        sources=sources(download.sources),
        sha256=await asyncio.to_thread(_sha256_of, path) if checksum and is_file else None,
        kept_path=str(location(changes[0])) if changes else None,
        is_own_copy=download.is_own_copy,
        trashed=len(download.trashed),
        trashed_changes=[str(copy.folder / row.path) for row in changes],
        unsafe_paths=download.unsafe_paths,
        outdated_files=download.outdated_files,
    )


def conflicts_of(copy: Copy) -> list[Conflict]:
    return [Conflict(path=str(copy.folder / path), why=why) for path, why in sorted(copy.conflicts.items())]


def _sha256_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def row_of_download(download: Download) -> Transfer:
    progress, driver = progress_of(download), download.driver
    row = replace(
        _saved_download_row(download.copy, download.update),
        state=progress.state,
        done_bytes=progress.done_bytes,
        size_bytes=progress.size_bytes,
        rate_bytes_per_second=progress.rate_bytes_per_second,
        peers=progress.peers,
        reason_code=progress.reason_code,
        reason=progress.message,
    )
    if driver is None:
        return row
    piece_map = density_map(driver.scheduler.have, driver.swarm.pieces, MAP_PARTS_MAX)
    return _with_uploads(replace(row, piece_map=piece_map), driver.swarm)


def row_of_copy(copy: Copy, swarm: Swarm | None = None, code: str = "", note: str = "") -> Transfer:
    """Return the row of a copy that is not being updated. `note` is what the watch says of it."""
    version, state = copy.version, copy.state
    reason = note if copy.is_watched and note else copy.reason or note
    if copy.is_removed:
        state, reason = State.WAITING, f"not seeding: {TAKEN_OFF}"
    elif copy.conflicts:
        reason = format_names([f"{path}: {why}" for path, why in sorted(copy.conflicts.items())])
    elif not reason and (version is None or (copy.selection != Selection() and not copy.selection.has_name)):
        reason = f"only some of its files are in {copy.path}"
    size_bytes = version.size_bytes if version else 0
    done_bytes = {State.CHANGED: max(0, size_bytes - copy.lost_bytes), State.MISSING: 0}.get(
        state, size_bytes
    )
    row = Transfer(
        group=copy.group.name,
        name=copy.name,
        state=state,
        done_bytes=done_bytes,
        size_bytes=size_bytes,
        rate_bytes_per_second=0.0,
        peers=len(swarm.connections) if swarm is not None else 0,
        manifest_id=version.manifest_id if version else "",
        version=version.number if version else 0,
        path=copy.path,
        reason_code=code if reason == note else "",
        reason=reason,
        is_source=copy.is_source,
        is_removed=copy.is_removed,
        is_watched=copy.is_watched,
    )
    return row if swarm is None else _with_uploads(row, swarm)


def _with_uploads(row: Transfer, swarm: Swarm) -> Transfer:
    rate = swarm.upload_rate.bytes_per_second(asyncio.get_running_loop().time())
    return replace(row, uploaded_bytes=swarm.uploaded_bytes, upload_bytes_per_second=rate)


def is_in_ps(copy: Copy) -> bool:
    """A replica may have thousands of files. They have a row only while they are downloaded."""
    return copy.kept is None or copy.update is not None


def saved_rows(database: StateDatabase) -> list[Transfer]:
    """Return the rows of a home in which no peer runs. Blocks."""
    rows = []
    for copy in filter(is_in_ps, database.copies()):
        row = _saved_download_row(copy, copy.update) if copy.update else row_of_copy(copy)
        if row.state is State.COMPLETE and not os.path.lexists(copy.path):
            row = replace(row, state=State.MISSING, done_bytes=0, reason=f"{copy.path} is gone")
        rows.append(row)
    return sorted(rows, key=lambda row: (row.group, row.name, row.path))


def state_when_stopped(update: Update) -> State:
    """Return the state of a download that does not run. After a kill, its record still says that it runs."""
    return update.state if update.state in (State.PAUSED, State.FAILED) else State.WAITING


def _saved_download_row(copy: Copy, update: Update) -> Transfer:
    state = state_when_stopped(update)
    return replace(
        row_of_copy(copy),
        state=state,
        reason=update.reason or ("the daemon is not running" if state is State.WAITING else ""),
        done_bytes=update.done_bytes,
        size_bytes=update.version.size_bytes,
        manifest_id=update.version.manifest_id,
        version=update.version.number,
    )
