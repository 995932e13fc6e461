"""Users who publish a file by mistake, purge it, and then bring it back without meaning to."""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from chaos_tests.folders import disks
from chaos_tests.folders.leaks import Secret, traces
from chaos_tests.folders.ledger import Ledger, file_number, is_recoverable
from chaos_tests.folders.product import Rejected
from chaos_tests.folders.secret_owners import SecretOwners
from chaos_tests.folders.users import show
from chaos_tests.folders.violation import Violation
from chaos_tests.folders.workstation import SHARE, Workstation

ARRIVAL_SECONDS: Final = 10.0


class PurgingUsers(SecretOwners):
    def __init__(self, rng: random.Random, devices: Sequence[Workstation], ledger: Ledger) -> None:
        super().__init__(rng, devices, ledger)
        self._backups: dict[str, Path] = {}  # By device, a copy of its folder from just before a purge.

    def publish_and_purge(self, device: Workstation) -> str:
        """Publish a file, and let the share's owner purge it. Others are offline before or after it arrives."""
        owner, *members = self._devices
        if device.mode != "two-way":
            return ""
        for present in self._devices:
            self._get_ready(present)
        events = [
            f"{member.name} {self.stop(member)}"
            for member in members
            if member is not device and self._rng.random() < 0.4
        ]
        online = [other for other in self._devices if other.installation.is_running]
        path, states = self._tagged_path(device, "passwords").relative_to(device.folder), list[bytes]()
        for _ in range(self._rng.choice((1, 2))):
            with self._changing(device):
                states.append(self._ledger.new_content(file_number(states[0]) if states else None, 1_000))
                self._write(device.folder / path, states[-1])
            if not _arrives(states[-1], [other.folder / path for other in online]):
                return f"creates {str(path)!a}, which does not reach everyone"
        events.append(
            f"{'it reaches' if len(states) == 1 else 'two states reach'} {', '.join(other.name for other in online)}"
        )
        for holder in (other for other in online if other.mode == "two-way"):
            self._back_up(holder)
            if holder is not owner and self._rng.random() < 0.7:
                events.append(f"{holder.name} {self.stop(holder)}")
        events.append(self._purge(owner, path, states))
        for holder in online:
            if holder.mode == "two-way" and not holder.installation.is_running:
                events.append(f"{holder.name} {self.rename_withdrawn(holder)}")
        return f"creates {str(path)!a}; {'; '.join(events)}"

    def _purge(self, owner: Workstation, path: Path, states: list[bytes]) -> str:
        had = {device.name: traces(states, device.places) for device in self._devices}
        last_version = max(entry["version"] for entry in owner.installation.run("log", SHARE))
        # A purge that fails may still have deleted the file.
        self._ledger.record_change(owner.name, states, [])
        try:
            owner.installation.run("rm", f"{SHARE}/{path}", "--purge", "--yes")
        except Rejected as error:
            if error.code in ("usage", "denied"):  # Otherwise the theme would pass without any purge.
                raise Violation("withdrawn", f"the owner cannot purge {str(path)!a}: {error}") from None
            raise
        self._ledger.purged_paths[last_version].append(path.as_posix())
        for state in states:
            holders = frozenset(name for name, found in had.items() if state in found)
            origin = f"{str(path)!a} ({len(state)} bytes) was purged after version {last_version}"
            self._ledger.secrets.append(Secret("withdrawn", state, origin, holders))
        return f"{owner.name} purges it"

    def _back_up(self, device: Workstation) -> None:
        backup = self._backups[device.name] = device.disk / f"backup-{self._ledger.next_number()}"
        with device.installation.suspended():
            shutil.copytree(device.folder, backup, symlinks=True)

    def rename_withdrawn(self, device: Workstation) -> str:
        with self._changing(device):
            source, target = self._pick_secret(device, "withdrawn"), self._tagged_path(device, "logins")
            source.rename(target)
        return f"renames the withdrawn {show(device, source)} to {show(device, target)}"

    def copy_from_backup(self, device: Workstation) -> str:
        """Copy only a purged file out of the old copy of the folder, under a new name."""
        if device.name not in self._backups:
            return ""
        with self._changing(device):
            source = self._pick_secret(device, "withdrawn", self._backups[device.name])
            target = self._tagged_path(device, "found")
            shutil.copy(source, target)
        return f"copies the withdrawn {source.name!a} from a backup to {show(device, target)}"

    def bring_back_old_copy(self, device: Workstation) -> str:
        """Copy the old files over the folder, or replace all of its entries, including `.trimaran`."""
        if device.name not in self._backups:
            return ""
        is_replaced = self._rng.random() < 0.5
        with self._changing(device):
            trash = disks.read_files(device.folder / disks.METADATA, with_metadata=True)
            for entry in list(device.folder.iterdir()) if is_replaced else ():
                disks.remove(entry)
            ignore = None if is_replaced else shutil.ignore_patterns(disks.METADATA)
            shutil.copytree(
                self._backups[device.name], device.folder, symlinks=True, ignore=ignore, dirs_exist_ok=True
            )
            stored = {content for holder in self._devices for content in holder.all_files()}
            self._ledger.must_survive -= {content for content in trash if not is_recoverable(content, stored)}
        return "replaces the folder with an old copy" if is_replaced else "copies an old copy over the folder"


def _arrives(content: bytes, paths: Sequence[Path]) -> bool:
    """Wait until each path has the content, and return whether they all do."""
    deadline = time.monotonic() + ARRIVAL_SECONDS
    while not all(path.is_file() and path.read_bytes() == content for path in paths):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


# The first action of a theme creates its kind of secret.
PURGE_THEMES: Final[dict[str, tuple[Callable[[PurgingUsers, Workstation], str], ...]]] = {
    "purges": (
        PurgingUsers.publish_and_purge,
        PurgingUsers.rename_withdrawn,
        PurgingUsers.copy_from_backup,
        PurgingUsers.bring_back_old_copy,
        PurgingUsers.start,
        PurgingUsers.start,
        PurgingUsers.start,
        PurgingUsers.remove_folder,
        PurgingUsers.add_folder_again,
        PurgingUsers.add_folder_again,
    ),
}
