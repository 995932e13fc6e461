"""The demo's scenario: cho downloads a file from ana and ben, while a tracker and a seeder are killed.

dan has only a part of the file, so some pieces are rarer than others.

Two more steps follow: cho is removed from the group during a download, and a file survives the loss of its
sharer on a replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trimaran.errors import NotFoundError
from trimaran.formatting import format_count, format_rate, format_size
from trimaran.reports import DownloadResult, Progress
from trimaran_cli.output import Output, peer_label
from trimaran_cli.progress import ProgressDisplay

from .faults import FaultInjector
from .files import make_library_archive, sha256_digest
from .lost_device import destroy_sharing_device
from .narrator import Narrator
from .network import Network
from .revocation import remove_member_during_download

GROUP = "crew"
USERS = ("ana", "ben", "cho", "dan")
DOWNLOAD_SECONDS = 9.0
PARTIAL_FRACTION = 0.3  # How much of the file dan has when cho begins.
RATE_MIN = 64 << 10  # Bytes per second.


@dataclass
class Scenario:
    """The steps of the demo, in order. If `kill` is false, no process is killed."""

    network: Network
    narrator: Narrator
    out: Output
    kill: bool

    async def run(self, given_file: Path | None) -> dict[str, Any]:
        """Run all steps. Returns the measurements, as they are printed with `--json`."""
        file, _ = await asyncio.gather(self._prepare_file(given_file), self._start_trackers())
        await self._start_peers()
        await self._create_group()
        size_bytes = await self._share(file)
        async with self._slow_leecher(file.name, size_bytes):
            report, killed = await self._download(file.name, size_bytes)
        sha256_source, sha256_copy = await self._compare(file, Path(report.path))
        revocation_seconds = await remove_member_during_download(self.network, self.narrator, GROUP)
        # `has_survived` is None if the step is skipped, which does not count as a failure.
        has_survived = await destroy_sharing_device(self.network, self.narrator) if self.kill else None
        return {
            "path": str(file),
            "size_bytes": size_bytes,
            "sha256_source": sha256_source,
            "sha256_copy": sha256_copy,
            "equal": sha256_source == sha256_copy and has_survived is not False,
            "got_after_sharer_was_lost": has_survived,
            "seconds": report.seconds,
            "received_bytes": report.received_bytes,
            "sources": report.sources,
            "rejected_after_kick_seconds": revocation_seconds,
            **killed,
        }

    async def _prepare_file(self, given_file: Path | None) -> Path:
        if given_file is None:
            file = self.network.folder / "python-library.tar"
            await asyncio.to_thread(make_library_archive, file)
            return file
        if not given_file.exists():
            raise NotFoundError(f"There is no {given_file}.", code="no-such-path", hint="Check --file.")
        return given_file

    async def _start_trackers(self) -> None:
        await self.network.start_trackers()
        status = await self.network.status()
        self.narrator.say(
            f"Three trackers run on this device. Their leader is {status.leader}, in term {status.term}.",
            *(f"{node.id}  {node.http}  process {node.pid}" for node in self.network.cluster.nodes),
        )

    async def _start_peers(self) -> None:
        await asyncio.gather(*(self.network.start_peer(user) for user in USERS))
        peers = [(user, self.network.peers[user]) for user in USERS]
        self.narrator.say(
            "Four users run a peer each.",
            *(f"{user}  {peer.listen}  process {peer.pid}" for user, peer in peers),
        )

    async def _create_group(self) -> None:
        await self.network.create_group(GROUP, "ana", USERS[1:])
        self.narrator.say(f"ana created the group {GROUP}, and accepted ben, cho and dan as members.")

    async def _share(self, file: Path) -> int:
        """Share the file from two peers. Returns its size."""
        with ProgressDisplay(self.out) as display:
            size_bytes = await self.network.share("ana", GROUP, file, display.update)
            await self.network.share("ben", GROUP, file, display.update)
        self.narrator.say(f"ana and ben share {file.name}, {format_size(size_bytes)}.")
        return size_bytes

    @asynccontextmanager
    async def _slow_leecher(self, name: str, size_bytes: int) -> AsyncIterator[None]:
        """Inside the block, dan has a part of the file, and downloads and uploads very slowly."""
        network, has_part = self.network, asyncio.Event()

        def on_progress(progress: Progress) -> None:
            if progress.done_bytes >= PARTIAL_FRACTION * size_bytes:
                has_part.set()

        async def limit(rate: int) -> None:
            await network.call(
                "dan", lambda dan: dan.limits(up_bytes_per_second=rate, down_bytes_per_second=rate)
            )

        await limit(max(RATE_MIN, size_bytes // 4))
        download = asyncio.create_task(network.get("dan", GROUP, name, on_progress, bytes_per_second=0))
        download.add_done_callback(lambda _: has_part.set())
        try:
            await has_part.wait()
            await limit(max(RATE_MIN, size_bytes // 100))
            self.narrator.say("dan has downloaded a part of it, and now has a slow connection.")
            yield
            await limit(0)
            await download
        finally:
            download.cancel()

    async def _download(self, name: str, size_bytes: int) -> tuple[DownloadResult, dict[str, Any]]:
        """Download the file as cho. Return the result, and a record of the killed processes."""
        bytes_per_second = max(RATE_MIN, int(size_bytes / DOWNLOAD_SECONDS))
        self.narrator.say(f"cho downloads it at {format_rate(bytes_per_second)}, slowly enough to watch.")
        with ProgressDisplay(self.out) as display:
            kills = FaultInjector(self.network, self.narrator, display)

            def on_progress(progress: Progress) -> None:
                display.update(progress)
                if self.kill:
                    kills.on_progress(progress)

            try:
                report = await self.network.get(
                    "cho", GROUP, name, on_progress, bytes_per_second=bytes_per_second
                )
                if self.kill:
                    await kills.finish()
            finally:
                kills.cancel()
        self.narrator.say(
            f"Complete: {format_size(report.received_bytes)} in {report.seconds:.1f} s, every piece verified. Sources:",
            *(
                f"{peer_label(source)}  {format_size(source.bytes)}  "
                f"{format_count(source.pieces, 'piece')}  {source.bytes / max(1, report.received_bytes):.0%}"
                for source in sorted(report.sources, key=lambda source: -source.bytes)
            ),
        )
        return report, kills.report

    async def _compare(self, source: Path, copy: Path) -> tuple[str, str]:
        of_source = await asyncio.to_thread(sha256_digest, source)
        of_copy = await asyncio.to_thread(sha256_digest, copy)
        self.narrator.say(
            f"sha256 of ana's file  {of_source}",
            f"sha256 of cho's copy  {of_copy}",
            style="green" if of_source == of_copy else "red",
        )
        return of_source, of_copy
