"""Prometheus metrics for a node's data directory: free disk space, Raft log size and certificate expiry."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterable
from contextlib import suppress

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from cluster.api import certificates
from cluster.api.certificates import CertificateError
from cluster.node.data_folder import DataFolder
from cluster.service.metrics import gauge, gauge_by

READ_SECONDS_MAX = 2.0


class FolderMetrics(Collector):
    """Reads the data directory on each scrape of `/metrics`. Runs in a worker thread.

    These metrics are left out while the disk does not respond, because the other metrics must still report
    that. The reads have a thread of their own, and a scrape starts no second one while the first hangs.
    """

    def __init__(self, folder: DataFolder) -> None:
        self._folder = folder
        self._reading = threading.Lock()  # The thread that reads releases it.

    def collect(self) -> Iterable[Metric]:
        if not self._reading.acquire(timeout=READ_SECONDS_MAX):
            return []
        metrics: list[Metric] = []

        def read() -> None:
            try:
                metrics.extend(self._read())
            finally:
                self._reading.release()

        thread = threading.Thread(target=read, name="folder-metrics", daemon=True)
        thread.start()
        thread.join(READ_SECONDS_MAX)
        return [] if thread.is_alive() else metrics

    def _read(self) -> Iterable[Metric]:
        with suppress(OSError):  # A failing disk stops the node anyway.
            disk = shutil.disk_usage(self._folder.path)
            yield gauge("trimaran_disk_free_bytes", "Free space on the data directory's disk", disk.free)
            yield gauge("trimaran_disk_size_bytes", "Size of the data directory's disk", disk.total)
        yield gauge("trimaran_log_size_bytes", "Size of the Raft log and its snapshots", self._log_bytes())
        expiries = {}
        for name, path in (
            ("ca", self._folder.ca),
            ("node", self._folder.certificate),
            ("peer-authority", self._folder.peer_authority),
        ):
            with suppress(CertificateError):  # `tracker doctor` reports an unreadable certificate.
                expiries[name] = certificates.load_certificate(path).not_valid_after_utc.timestamp()
        description = "Expiry time of each certificate in the data directory"
        yield gauge_by("certificate", "trimaran_certificate_expiry_timestamp_seconds", description, expiries)

    def _log_bytes(self) -> int:
        size = 0
        with suppress(OSError):
            for file in self._folder.raft.iterdir():
                with suppress(FileNotFoundError):  # The node may have just deleted the file.
                    size += file.stat().st_size
        return size
