"""The demo's scenario: cho downloads a file from ana and ben, while a tracker and a seeder are killed.

dan has only a part of the file, so some pieces are rarer than others.

Two more steps follow: cho is removed from the group during a download, and a file survives the loss of its
sharer on a replica.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trimaran.formatting import format_count, format_rate, format_size
from trimaran.reports import DownloadResult, Progress
from trimaran_cli.output import Output, peer_label
from trimaran_cli.progress import ProgressDisplay

from .faults import FaultInjector
from .files import make_library_archive, sha256_digest
from .lost_device import destroy_sharing_device
from .narrator import Narrator
from .network import USERS, BackgroundDownload, Network
from .revocation import remove_member_during_download

GROUP = "crew"
DOWNLOAD_SECONDS = 9.0
PARTIAL_FRACTION = 0.3  # How much of the file dan has when cho begins.
RATE_MIN = 64 << 10  # Bytes per second.


@dataclass
class Scenario:
    """The steps of the demo, in order. If `kill` is false, no process is killed. All methods block."""

    network: Network
    narrator: Narrator
    out: Output
    kill: bool

    def run(self, given_file: Path | None) -> dict[str, Any]:
        """Run all steps. Returns the measurements, as they are printed with `--json`."""
        preparing = self.network.threads.submit(self._prepare_file, given_file)
        self._show_trackers()
        self._start_peers()
        self._create_group()
        file = preparing.result()
        shared, size_bytes = f"{GROUP}/{file.name}", self._share(file)
        slow_download = self._start_slow_leecher(shared, size_bytes)
        report, killed = self._download(shared, size_bytes)
        self._limit_dan(0)
        slow_download.future.result()
        sha256_source, sha256_copy = self._compare(file, Path(report.path))
        revocation_seconds = remove_member_during_download(self.network, self.narrator, GROUP)
        has_survived = destroy_sharing_device(self.network, self.narrator) if self.kill else None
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

    def _prepare_file(self, given_file: Path | None) -> Path:
        if given_file is not None:
            return given_file
        file = self.network.folder / "python-library.tar"
        make_library_archive(file)
        return file

    def _show_trackers(self) -> None:
        status = self.network.status()
        self.narrator.say(
            f"Three trackers run on this device. Their leader is {status.leader}, in term {status.term}.",
            *(f"{node.id}  {node.http}  process {node.pid}" for node in self.network.cluster.nodes),
        )

    def _start_peers(self) -> None:
        peers = self.network.threads.map(self.network.start_peer, USERS)
        self.narrator.say(
            "Four users run a peer each.",
            *(f"{peer.user}  {peer.listen}  process {peer.pid}" for peer in peers),
        )

    def _create_group(self) -> None:
        self.network.create_group(GROUP, "ana", USERS[1:])
        self.narrator.say(f"ana created the group {GROUP}, and accepted ben, cho and dan as members.")

    def _share(self, file: Path) -> int:
        """Share the file from two peers. Returns its size."""
        with ProgressDisplay(self.out) as display:
            for user in ("ana", "ben"):
                result = self.network.clients[user].share(file, GROUP, on_progress=display.update)
        self.narrator.say(f"ana and ben share {file.name}, {format_size(result.size_bytes)}.")
        return result.size_bytes

    def _start_slow_leecher(self, shared: str, size_bytes: int) -> BackgroundDownload:
        """Let dan download a part of the file, and from then on download and upload very slowly."""
        self._limit_dan(max(RATE_MIN, size_bytes // 4))
        download = BackgroundDownload(self.network, "dan", shared, PARTIAL_FRACTION * size_bytes)
        self._limit_dan(max(RATE_MIN, size_bytes // 100))
        self.narrator.say("dan has downloaded a part of it, and now has a slow connection.")
        return download

    def _limit_dan(self, rate: int) -> None:
        self.network.clients["dan"].limits(up_bytes_per_second=rate, down_bytes_per_second=rate)

    def _download(self, shared: str, size_bytes: int) -> tuple[DownloadResult, dict[str, Any]]:
        """Download the file as cho. Return the result, and a record of the killed processes."""
        bytes_per_second = max(RATE_MIN, int(size_bytes / DOWNLOAD_SECONDS))
        self.narrator.say(f"cho downloads it at {format_rate(bytes_per_second)}, slowly enough to watch.")
        with ProgressDisplay(self.out) as display:
            kills = FaultInjector(self.network, self.narrator, display)

            def on_progress(progress: Progress) -> None:
                display.update(progress)
                if self.kill:
                    kills.on_progress(progress)

            report = self.network.get("cho", shared, bytes_per_second, on_progress)
            if self.kill:
                kills.finish()
        self.narrator.say(
            f"Complete: {format_size(report.received_bytes)} in {report.seconds:.1f} s, every piece verified. Sources:",
            *(
                f"{peer_label(source)}  {format_size(source.bytes)}  "
                f"{format_count(source.pieces, 'piece')}  {source.bytes / max(1, report.received_bytes):.0%}"
                for source in sorted(report.sources, key=lambda source: -source.bytes)
            ),
        )
        return report, kills.report

    def _compare(self, source: Path, copy: Path) -> tuple[str, str]:
        of_source = sha256_digest(source)
        of_copy = sha256_digest(copy)
        self.narrator.say(
            f"sha256 of ana's file  {of_source}",
            f"sha256 of cho's copy  {of_copy}",
            style="green" if of_source == of_copy else "red",
        )
        return of_source, of_copy
