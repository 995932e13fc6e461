"""One device: a home, a synced folder, and the real daemon, which is driven through its RPC handlers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from cluster.api import types as t
from peer.daemon.lifecycle import Daemon
from peer.paths import path_in_share
from peer.rpc.dispatch import dispatch
from peer.settings import Timings
from peer.storage.rows import FileStatus
from peer.supervision.watchdog import Watchdog
from peer.sync.planning.situation import RunHook, Update
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import TrimaranError
from trimaran.reports import SyncFolder, SyncMode
from trimaran.settings import HomeOptions

from . import tracker
from .disk import DISKS, Disk, Killed
from .files import Entry
from .loop import Process
from .network import NETWORK, PORT

GROUP: Final = "crew"
NAME: Final = "top"
SHARE: Final = f"{GROUP}/{NAME}"
USERS: Final = ("ana", "ben", "cleo", "dan")
SECRET: Final = ".env"
# A device that excludes these must keep the second one private even if another device moves its directory.
EXCLUDED_SUFFIX: Final = ".skip"
EXCLUDED_PATH: Final = "d/mine"
# Idle virtual time costs CPU time too, so the waits are shorter than in production.
TIMINGS: Final = Timings(
    first_scan_wait_seconds=0,  # As with a large folder, the first scan races with the rest of the start.
    settle_seconds=0.5,
    absorb_seconds=5.0,
    rescan_seconds=20.0,
    rescan_pause_factor=1.0,
)


class Device:
    """A device, which has the name of its user."""

    def __init__(
        self,
        root: Path,
        name: str,
        mode: SyncMode = "two-way",
        *,
        excludes: bool = False,
        has_guard: bool = False,
        syncs_group: bool = False,
    ) -> None:
        """`has_guard` turns the loss guard on. With `syncs_group`, the share is an entry of a group folder."""
        self.has_guard = has_guard
        self.syncs_group = syncs_group
        self.name = name
        self.mode = mode
        self.excludes = excludes
        self.address = f"192.0.2.{USERS.index(name) + 1}"
        self.home = root / name / "home"
        self.folder = root / name / (SHARE if syncs_group else NAME)
        self.synced_path = self.folder.parent if syncs_group else self.folder
        self.disk = Disk()
        self.history_bytes: int | None = None
        self.edited_at = 0.0  # When the user last changed the folder.
        self.edited_paths: set[str] = set()
        self.ignored: set[str] = set()  # The paths that the ignore file covers, or that are held.
        self.edited_files: set[Entry] = set()
        self._interrupted_updates: set[int] = (
            set()
        )  # The version ids of the updates that a kill has cut short.

    @property
    def publishes(self) -> bool:
        return self.mode in ("two-way", "send-only")

    @property
    def is_running(self) -> bool:
        return self.process.is_alive and self._daemon.running_engine is not None

    @property
    def is_online(self) -> bool:
        return self.is_running and self.address not in NETWORK.offline

    @property
    def watchdog(self) -> Watchdog:
        return self._daemon.watchdog

    @property
    def is_deploying(self) -> bool:
        """Whether the daemon takes every change for the output of its hook, because files do not record their writers."""
        return self.process.is_alive and any(isinstance(live.step, RunHook) for live in self._copies())

    def has_interrupted_update(self) -> bool:
        """Whether the daemon was killed during an update, and has not been seen to complete it or a later one."""
        for live in self._copies() if self.process.is_alive else ():
            if (base := live.copy.base) and live.copy.is_complete:
                self._interrupted_updates = {
                    version_id for version_id in self._interrupted_updates if version_id > base.version_id
                }
        return bool(self._interrupted_updates)

    def _copies(self) -> list[LiveCopy]:
        engine = self._daemon.running_engine
        return list(engine.sync.copies) if engine else []

    def syncs(self, path: str) -> bool:
        """Whether a path in the folder is neither secret, ignored nor excluded."""
        is_excluded = self.excludes and (
            path.endswith(EXCLUDED_SUFFIX) or f"/{path}".endswith(f"/{EXCLUDED_PATH}")
        )
        return not is_excluded and not path.endswith(SECRET) and path not in self.ignored

    def boot(self) -> None:
        """Start a daemon that accepts calls, but does not sync yet."""
        self.process = Process(self.name, self.address)
        DISKS[self.process] = self.disk
        self._killed: asyncio.Future[Any] = asyncio.Future()
        self._daemon = Daemon(HomeOptions(home=str(self.home), trackers=tracker.URL))
        self._daemon.settings = replace(
            self._daemon.settings,
            advertise=(f"https://{self.address}:{PORT}",),
            compress="never",
            history_bytes=self.history_bytes,
            timings=TIMINGS,
        )

    def start(self) -> asyncio.Task[None]:
        """Start a daemon that syncs. The task ends once its engine is running."""
        self.boot()
        return self.process.start(self._serve())

    async def _serve(self) -> None:
        while not self.is_running:
            was_full = self.disk.is_full
            try:
                await (await self._daemon.session()).serve()
            except Killed:
                return
            except OSError, TrimaranError:
                if not was_full and not self.disk.is_full:
                    raise
                (self.home / "lock").unlink(missing_ok=True)
                await asyncio.sleep(5)  # A service manager would start the daemon again.

    def kill(self) -> None:
        """End the daemon like SIGKILL, which releases its locks and rolls back its open transaction."""
        if self.process.is_alive:
            steps = (live.step for live in self._copies())
            self._interrupted_updates |= {step.version_id for step in steps if isinstance(step, Update)}
            NETWORK.kill(self.process)
            self._killed.set_result(None)
            while self.disk.databases:
                self.disk.databases.pop().close()
            (self.home / "lock").unlink(missing_ok=True)

    async def call(self, method: str, **arguments: object) -> Any:
        """Call an RPC method. Raises TrimaranError, also if the daemon is killed meanwhile."""
        killed = self._killed
        if not killed.done():
            task = self.process.start(dispatch(self._daemon, method, arguments, lambda *_: None))
            await asyncio.wait([task, killed], return_when=asyncio.FIRST_COMPLETED)
        if killed.done():
            raise TrimaranError("The daemon was killed.", code="killed")
        return task.result()

    async def add_folder(self) -> None:
        options: dict[str, object] = {}
        if self.publishes:
            options |= {"allow_mass_deletion": not self.has_guard, "busy_timeout_seconds": 15.0}
        if self.mode == "mirror":
            options["command"] = "deploy"
        if self.excludes:
            options["exclude"] = (f"*{EXCLUDED_SUFFIX}", f"**/{EXCLUDED_PATH}")
        await self.call(
            "sync.add",
            shared=GROUP if self.syncs_group else SHARE,
            path=str(self.synced_path),
            mode=self.mode,
            **options,
        )

    async def status(self) -> SyncFolder | None:
        """Return what `sync list` shows, or None if the daemon is not running or syncs nothing."""
        if self.is_running:
            with suppress(TrimaranError):
                folders: list[SyncFolder] = await self.call("sync.list")
                return next(iter(folders), None)
        return None

    def known_head(self) -> t.FileView | None:
        """Return the newest version of which the daemon has heard."""
        engine = self._daemon.running_engine
        view = engine.agent.views.by_name(GROUP) if engine else None
        return view.by_name(NAME) if view else None

    def base(self) -> t.FileView | None:
        return next((live.copy.base for live in self._copies()), None)

    def unserved_paths(self) -> list[str]:
        """Return the paths in the folder whose files the daemon does not serve."""
        engine = self._daemon.running_engine
        copies = [live.copy for live in engine.sync.copies] if engine else []
        return [
            path_in_share(path)
            for copy in copies
            if engine
            for path in engine.store.index.unserved_paths(copy)
        ]

    def has_content(self, file_hash: bytes) -> bool:
        """Whether the daemon can serve a file, from its folder, its trash or its history store."""
        engine = self._daemon.running_engine
        view = engine.agent.views.by_name(GROUP) if engine else None
        if engine is None or view is None:
            return False
        return engine.store.index.statuses(view.key, {file_hash}).get(file_hash) == FileStatus.UNCHANGED

    def offers(self, version: t.FileView) -> bool:
        """Whether the daemon is in the swarm of a version."""
        engine = self._daemon.running_engine
        view = engine.agent.views.by_name(GROUP) if engine else None
        return bool(engine and view and engine.offers.is_offered((view.key, version.manifest_id)))

    def has_manifest(self, version: t.FileView) -> bool:
        return self._daemon.home.manifest_file(version.manifest_id).exists()
