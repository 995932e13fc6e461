"""One device of the folder campaign: its disks, and the installations that use them."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from chaos_tests.folders import disks
from chaos_tests.folders.product import Installation, Product

GROUP: Final = "crew"
SHARE: Final = "crew/work"
SMALL_DISK_BYTES: Final = 4 << 20


def list_entries(installation: Installation, shared: str) -> list[dict[str, Any]]:
    """Return all entries of a version, as the web UI lists them. Raises `Rejected`."""
    entries: list[dict[str, Any]] = []
    while True:
        page = installation.click("ui.browse", shared=shared, recursive=True, offset=len(entries))
        entries += page["entries"]
        if len(entries) >= page["total"]:
            return entries


class Workstation:
    """The user and the daemon reach `storage` through a bind mount. What they mount there hides nothing in
    `storage`, where the checks can therefore see every file.
    """

    def __init__(self, product: Product, name: str, top: Path, *, mode: str, has_small_disk: bool) -> None:
        self.name = name
        self.mode = mode  # The mode of the synced folder, or "" if the device only downloads.
        self.has_small_disk = has_small_disk
        self.storage, self.disk = top / f"storage-{name}", top / name
        self.storage.mkdir()
        self.disk.mkdir()
        if has_small_disk:
            disks.mount_tmpfs(self.storage, SMALL_DISK_BYTES)
        disks.bind(self.storage, self.disk)
        self.drives = self.storage / "drives"  # The sources of all further mounts.
        self.downloads = self.disk / "downloads"
        self.filler = self.disk / "filler"
        self.folder = self.disk / "documents/projects/work"  # Where the user's folder is now.
        self.folder_drive: Path | None = None  # The drive on which the folder is, if it is a mount point.
        self.folder.mkdir(parents=True)
        self.installation = Installation(product, name, top)
        self.other_installation = Installation(product, f"{name}-laptop", top)
        self.status: dict[str, Any] = {}  # The folder in the latest `sync list`.

    @property
    def places(self) -> list[Path]:
        """The directories that have everything on the device: its disk and its homes."""
        return [self.storage, self.installation.home, self.other_installation.home]

    def refresh_status(self) -> dict[str, Any]:
        """Read and return the folder's status, which is empty if the device syncs no folder."""
        self.status = next(iter(self.installation.run("sync", "list")), {})
        return self.status

    def new_drive(self) -> Path:
        self.drives.mkdir(exist_ok=True)
        drive = self.drives / str(len(list(self.drives.iterdir())))
        drive.mkdir()
        return drive

    def own_files(self) -> list[bytes]:
        """Return the files in the user's folder, including those that a mount hides or an unmount has removed."""
        return disks.read_files(self.storage / "documents", self.drives)

    def all_files(self) -> list[bytes]:
        """Return the user's files, the downloads, the trash and the history stores."""
        histories = (
            installation.home / "history" for installation in (self.installation, self.other_installation)
        )
        tops = (self.storage / "documents", self.drives, self.downloads, *histories)
        return disks.read_files(*tops, with_metadata=True)
