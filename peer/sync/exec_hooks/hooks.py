"""Runs the hooks (`sync add --exec`) and checks (`--check`) of synced folders, one at a time per folder.

A hook outlives the daemon, because half a deployment is worse than a whole one. The next daemon waits for it.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cluster.api import types as t
from peer.home.home import Home
from peer.home.records import FolderConfig, WorkingCopy
from peer.sync.exec_hooks import hook_process
from trimaran.tasks import KeyedLocks, finish_in_thread

_POLL_SECONDS_MIN: Final = 0.02
_POLL_SECONDS_MAX: Final = 0.5


@dataclass(eq=False)
class Hooks:
    """Starts hooks and checks as supervised processes, and waits for them.

    It must be used on the event loop.
    """

    _home: Home
    _lock: KeyedLocks = field(default_factory=KeyedLocks)
    # The working copies whose hook is executing, as opposed to waiting for its turn.
    running: set[int] = field(default_factory=set)  # The ids of the working copies.
    # The run that each state file recorded when this daemon first used it, which is an earlier daemon's
    # last run.
    _inherited: dict[Path, hook_process.Run] = field(default_factory=dict)

    async def run(self, folder: FolderConfig, copy: WorkingCopy, mark: str) -> str:
        """Run a folder's hook for a working copy's base version. Return why it failed, or "" on success.

        `mark` identifies the command and the version. Cancelling the call does not stop the hook.
        """
        assert copy.base is not None
        file = self._state_file(folder)
        async with self._lock(file):
            inherited = self._inherited.setdefault(file, await _wait_for_end(file))
            # The hook succeeded for this mark, but the earlier daemon stopped before saving that. Use the
            # result once.
            if (inherited.mark, inherited.exit_code) == (mark, 0):
                self._inherited[file] = hook_process.Run()
                return ""
            self.running.add(copy.id)
            try:
                return await self._execute(file, mark, folder.command, folder, copy, copy.base, copy.path)
            finally:
                self.running.discard(copy.id)

    async def check(self, folder: FolderConfig, copy: WorkingCopy, version: t.FileView, path: Path) -> str:
        """Run a folder's check on the copy of a version at `path`. Return why it failed, or "" if it did not.

        The caller runs one check at a time for each folder. Cancelling the call kills the check.
        """
        file = self._state_file(folder).with_suffix(".check")
        await asyncio.to_thread(hook_process.end, file)  # A killed daemon may have left one running.
        try:
            return await self._execute(file, "", folder.check, folder, copy, version, path.as_posix())
        finally:
            await finish_in_thread(hook_process.end, file)

    async def _execute(
        self,
        file: Path,
        mark: str,
        command: str,
        folder: FolderConfig,
        copy: WorkingCopy,
        version: t.FileView,
        path: str,
    ) -> str:
        """Run `command` with the state file `file` until it ends. Return why it failed, or "" on success."""
        variables = {
            "TRIMARAN_EVENT_GROUP": copy.group.name,
            "TRIMARAN_EVENT_NAME": copy.name,
            "TRIMARAN_EVENT_VERSION": str(version.version),
            "TRIMARAN_EVENT_PATH": path,
            # With this, `trimaran` in the command finds this daemon.
            "TRIMARAN_HOME": self._home.folder.as_posix(),
        }
        try:
            process = await finish_in_thread(
                hook_process.start, file, mark, command, variables, Path(folder.path)
            )
        except OSError as error:
            return f"the command could not start: {error.strerror}"
        threading.Thread(target=process.wait, daemon=True).start()  # This only reaps the process.
        return (await _wait_for_end(file)).failure

    async def end(self, folder: FolderConfig) -> None:
        """Kill a folder's hook if it is running. The user may be replacing a command that hangs."""
        await asyncio.to_thread(hook_process.end, self._state_file(folder))

    def _state_file(self, folder: FolderConfig) -> Path:
        name = hashlib.sha256(f"{folder.group}/{folder.path}".encode()).hexdigest()[:32]
        return self._home.folder / "commands" / name


async def _wait_for_end(file: Path) -> hook_process.Run:
    """Poll a state file until no run is active, and return the last run. Polling slows down over time."""
    started_at = time.monotonic()
    while True:
        run, is_running = await asyncio.to_thread(hook_process.read_state, file)
        if not is_running:
            return run
        age_seconds = time.monotonic() - started_at
        await asyncio.sleep(min(max(_POLL_SECONDS_MIN, age_seconds / 10), _POLL_SECONDS_MAX))
