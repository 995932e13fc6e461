"""Runs the `--check` command of a mirror, between the download of a version and the switch to it.

The command gets a disposable copy of the version. The copy shares no inode with the live files or with the
staged ones, so nothing that the command does to it is deployed or served. The result is not saved: after a
crash, it runs again.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from peer.download.download import Download
from peer.download.space import DiskSpace
from peer.storage.threads import OnRead
from peer.sync.exec_hooks.hooks import Hooks
from peer.sync.receive.job import UpdateJob, Work
from trimaran.errors import ConflictError
from trimaran.reports import State
from trimaran.system.entries import remove_tree
from trimaran.system.file_systems import reflink
from trimaran.system.files import file_status, open_regular_file
from trimaran.tasks import KeyedLocks, finish_in_thread

# After these errors, the same version is not tried again until the daemon restarts or the folder is added
# again.
FINAL_CODES: Final = ("check-failed", "cannot-switch")
_COPY_BATCH_BYTES: Final = 4 << 20


@dataclass(eq=False)
class Checker:
    """Checks one version at a time for each folder."""

    _space: DiskSpace
    _hooks: Hooks
    _lock: KeyedLocks = field(default_factory=KeyedLocks)

    async def check_version(self, job: UpdateJob, download: Download, work: Work) -> None:
        """Run the folder's check, if the plan needs it, on a temporary copy of the completely staged version.

        Raises `TrimaranError` if the check fails, and `OSError` if the copy cannot be made.
        """
        copy, folder = job.copy, work.checked_by
        if folder is None:
            return
        # The name is unique, because a check that has outlived its daemon may still write to the path that it was
        # given.
        scratch = download.staging_path / f"check-{secrets.token_hex(4)}"
        require_space = partial(self._space.require, copy.group, copy.parent, is_automatic=True)

        def copy_version(on_read: OnRead) -> None:
            scratch.mkdir()
            for path, item in sorted(work.wanted.items()):
                target = scratch / path
                if item.is_folder:
                    target.mkdir()
                elif (link := item.link_target) is not None:
                    target.symlink_to(link)
                else:
                    source = download.staging_path / item.content.hex()
                    is_staged = source.exists()
                    if not is_staged:
                        source = copy.parent / path
                    # The hook may have deleted an unchanged file, which then stays deleted.
                    if is_staged or source.exists():
                        _copy_file(source, target, require_space, on_read)
                        target.chmod(0o755 if item.executable else 0o644)

        async with self._lock(folder.path):
            try:
                await download.check_files(copy_version)
                download.set_state(State.VERIFYING, "the check is still running", "checking")
                failure = await self._hooks.check(folder, copy, download.version, scratch / copy.top)
            finally:
                await finish_in_thread(remove_tree, scratch)
        if failure:
            raise ConflictError(f"rejected by --check: {failure}", code="check-failed")


def _copy_file(source: Path, target: Path, require_space: Callable[[int], None], on_read: OnRead) -> None:
    """Copy a file, as a reflink if the file system supports that."""
    with open_regular_file(source.as_posix(), follows_links=False) as file:
        if reflink(file, target):
            return
        require_space(file_status(file).st_size)
        with target.open("wb") as output:
            while data := os.read(file, _COPY_BATCH_BYTES):
                on_read(output.write(data))
