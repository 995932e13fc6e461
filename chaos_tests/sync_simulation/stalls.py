"""Exceptions and hangs in the daemons' services, and the health check of a synced folder."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Final

from chaos_tests.service_faults import KINDS, FaultKind, healthy_services, is_health_truthful
from peer.sync.scan.scanner import Scanner
from peer.sync.state.live_copy import LiveCopy
from trimaran.reports import SyncState

from .device import Device
from .loop import patch
from .trace import Trace
from .tracker import Tracker
from .users import Users

_RUNS_WITH_FAULTS: Final = 0.3  # The fraction of the runs that have these faults.
_SERVICES_PER_FAULT: Final = 0.3  # The fraction of a daemon's services that one fault affects.
_EXCEPTIONS_PER_EVENT: Final = 0.2


class Stalls:
    """The faults of one run. They have their own random generator, so they do not change the run's other events."""

    def __init__(self, seed: int, tracker: Tracker, users: Users, trace: Trace) -> None:
        self._random = random.Random(f"stalls {seed}")
        self._tracker = tracker
        self._users = users
        self._trace = trace
        self.is_enabled = self._random.random() < _RUNS_WITH_FAULTS

    def maybe_raise(self, devices: list[Device]) -> None:
        """Sometimes make services raise. Hangs are left to `check_health`, because other checks allow them no time."""
        if self.is_enabled and self._random.random() < _EXCEPTIONS_PER_EVENT:
            self._inject(self._random.choice(devices), "exception")

    async def check_health(self, writers: list[Device]) -> None:
        """Break services of an idle device, and check that it publishes an edit or stops saying "up to date"."""
        device, kind = self._random.choice(writers), self._random.choice(KINDS)
        _disable_periodic_scan()
        self._trace.expects_hangs = kind == "hang"
        self._inject(device, kind)
        head = self._tracker.history[-1]
        self._users.save(device, "health")

        async def is_up_to_date() -> bool:
            status = await device.status()
            return status is not None and status.sync_state is SyncState.UP_TO_DATE

        async def is_published() -> bool:
            return self._tracker.history[-1] is not head

        if not await is_health_truthful(is_up_to_date, is_published):
            self._trace.fail("false health", f"{device.name} is up to date, but does not publish its edit")

    def _inject(self, device: Device, kind: FaultKind) -> None:
        for service in healthy_services(device.watchdog) if device.is_running else ():
            if self._random.random() < _SERVICES_PER_FAULT:
                self._trace.event(device.name, f"gets a service {kind}", f"in {service.name}")
                device.process.context.run(service.inject, kind)


def _disable_periodic_scan() -> None:
    """Leave the periodic scan only to receive-only folders, which have no watcher."""
    scan_all = Scanner.scan_all

    async def scan_unless_periodic(
        scanner: Scanner, copies: Iterable[LiveCopy], *, skips_locked: bool = False
    ) -> None:
        if skips_locked:  # Only periodic scans skip locked working copies.
            copies = [
                live for live in copies if live.synced_folder and live.synced_folder.mode == "receive-only"
            ]
        await scan_all(scanner, copies, skips_locked=skips_locked)

    patch(Scanner, scan_all=scan_unless_periodic)
