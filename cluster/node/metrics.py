"""The metrics of a node's data folder: the room on its disk, the size of its log, and the ends of its certificates.

`node.py` registers `FolderMetrics` with the service, which reads them at each request to `/metrics`.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable
from contextlib import suppress

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from cluster.api import certificates
from cluster.api.certificates import CertificateError
from cluster.node.data_folder import DataFolder
from cluster.service.metrics import gauge, gauge_by


class FolderMetrics(Collector):
    def __init__(self, folder: DataFolder) -> None:
        self._folder = folder

    def collect(self) -> Iterable[Metric]:
        with suppress(OSError):  # a disk that fails ends the node by itself
            disk = shutil.disk_usage(self._folder.path)
            yield gauge("trimaran_disk_free_bytes", "Room on the disk of the data folder", disk.free)
            yield gauge("trimaran_disk_size_bytes", "Size of the disk of the data folder", disk.total)
        yield gauge("trimaran_log_size_bytes", "Size of the log and its snapshots", self._log_bytes())
        ends = {}
        for name, path in (
            ("ca", self._folder.ca),
            ("node", self._folder.certificate),
            ("peer-authority", self._folder.peer_authority),
        ):
            with suppress(CertificateError):  # an insecure node has none
                ends[name] = certificates.load_certificate(path).not_valid_after_utc.timestamp()
        about = "End of a certificate in the data folder"
        yield gauge_by("certificate", "trimaran_certificate_expiry_timestamp_seconds", about, ends)

    def _log_bytes(self) -> int:
        size = 0
        with suppress(OSError):
            for file in self._folder.raft.iterdir():
                with suppress(FileNotFoundError):  # the node has just removed it
                    size += file.stat().st_size
        return size
