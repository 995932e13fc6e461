"""The parts of the running peer that downloads and their callers use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from peer.download.driver import DriverContext
from peer.download.drivers import Drivers

if TYPE_CHECKING:
    from peer.download.downloads import Downloads


class DownloadContext(DriverContext, Protocol):
    """The dependencies of downloads, reads and replicas. `Engine` implements this protocol."""

    drivers: Drivers
    downloads: Downloads
