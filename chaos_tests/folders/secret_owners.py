"""The steps that users with private files and users with purged files have in common."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from chaos_tests.folders import disks
from chaos_tests.folders.checks import is_within, listed_paths
from chaos_tests.folders.product import Rejected
from chaos_tests.folders.users import SECRET_TAG, Users
from chaos_tests.folders.workstation import SHARE, Workstation

SCAN_SECONDS: Final = 5.0


class SecretOwners(Users):
    def remove_folder(self, device: Workstation) -> str:
        if not device.installation.is_running or not device.refresh_status():
            return ""
        device.installation.run("sync", "remove", SHARE)
        device.status = {}
        return "runs sync remove"

    def add_folder_again(self, device: Workstation) -> str:
        if not device.installation.is_running or device.refresh_status():
            return ""
        self.add_folder(device)
        device.refresh_status()
        return "runs sync add"

    def _get_ready(self, device: Workstation) -> None:
        """Make the device sync."""
        self.start(device)
        self.add_folder_again(device)
        self.resume(device)

    def _scan(self, device: Workstation, path: Path) -> None:
        """Ask for a scan, and wait until the status names a path as not synced. The user goes on even if it does not."""
        with suppress(Rejected):  # A question, or a device that is offline, keeps the wait from succeeding.
            device.installation.run("sync", "wait", "--timeout", "1s")
        deadline = time.monotonic() + SCAN_SECONDS
        while (status := device.refresh_status()) and time.monotonic() < deadline:
            asked = [asked for question in status["questions"] for asked in question["paths"]]
            if is_within(str(path), [*asked, *listed_paths(status)]):
                return
            time.sleep(0.2)

    def _tagged_path(self, device: Workstation, stem: str) -> Path:
        """Return a path that has never been used, and that everyday steps leave alone. Raises `OSError`."""
        return self._new_path(device, [f"{stem}-{SECRET_TAG}{self._ledger.next_number()}"])

    def _pick_secret(self, device: Workstation, kind: str, top: Path | None = None) -> Path:
        """Return a file in the folder, or below `top`, that has such a secret. Raises `FileNotFoundError`."""
        top = top or device.folder
        contents = {secret.content for secret in self._ledger.secrets if secret.kind == kind}
        paths = [path for path, content in disks.read_tree(top).items() if content in contents]
        if not paths:
            raise FileNotFoundError
        return top / self._rng.choice(paths)
