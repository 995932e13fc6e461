"""Observes the devices until they are at rest, and applies the checks."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Container, Sequence
from pathlib import Path
from typing import Any, Final

from chaos_tests.folders.checks import CHECKS, CLAIMING_STATES, DeviceView, Observation
from chaos_tests.folders.disks import Tree, read_tree
from chaos_tests.folders.ledger import Ledger, file_numbers
from chaos_tests.folders.product import Installation, Rejected
from chaos_tests.folders.versions import published_tree
from chaos_tests.folders.violation import Violation
from chaos_tests.folders.workstation import SHARE, Workstation, list_entries

POLL_SECONDS: Final = 0.4
PATIENCE_SECONDS: Final = 10.0  # A problem that lasts this long is a violation.


class Observer:
    def __init__(self, devices: Sequence[Workstation], ledger: Ledger) -> None:
        self._devices, self._ledger = devices, ledger
        self._published: set[bytes] = set()
        self.versions: dict[int, Tree] = {}  # Those that were seen while they were current, by number.
        # What each device has had and reported since the checks last passed for it.
        self._files: dict[str, set[int]] = defaultdict(set)
        self._statuses: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self.states: Counter[str] = Counter()  # The states in which the checks have passed.

    def check(self, goals: Container[str], wait_seconds: float) -> None:
        """Return once all checks pass. Wait up to `wait_seconds` for the states in `goals`. Raises `Violation`."""
        deadline = time.monotonic() + wait_seconds
        since: dict[tuple[str, str], float] = {}
        while True:
            time.sleep(POLL_SECONDS)
            now, seen = time.monotonic(), self._observe()
            problems = [(name, problem) for name, check in CHECKS.items() for problem in check(seen)]
            since = {problem: since.get(problem, now) for problem in problems}
            if persistent := [problem for problem in problems if now - since[problem] > PATIENCE_SECONDS]:
                name = persistent[0][0]
                details = [detail for check, detail in persistent if check == name]
                raise Violation(name, details[0] + (f" (and {len(details) - 1} more)" if details[1:] else ""))
            is_busy = any(view.status["sync_state"] not in goals for view in seen.devices)
            if not problems and (not is_busy or now > deadline):
                break
        for view in seen.devices:
            self._files[view.name], self._statuses[view.name] = view.files, [view.status]
            self.states[view.status["sync_state"]] += 1

    def _observe(self) -> Observation:
        views = []
        for device in self._devices:
            if device.mode and device.installation.is_running and device.refresh_status():
                views.append(self._view(device))
        return Observation(self._ledger, views, self.stored(), self._published)

    def stored(self) -> set[bytes]:
        return {content for device in self._devices for content in device.all_files()}

    def _view(self, device: Workstation) -> DeviceView:
        status = device.status
        version = self._version(device.installation) if status["sync_state"] in CLAIMING_STATES else None
        disk, files = read_tree(Path(status["folder"])), set(file_numbers(device.own_files()))
        self._ledger.record_paths(disk)
        self._files[device.name] |= files
        self._statuses[device.name].append(status)
        return DeviceView(
            device.name, status, disk, version, files, self._files[device.name], self._statuses[device.name]
        )

    def _version(self, installation: Installation) -> Tree | None:
        """Return the files and links of the current version, or None if the device cannot list them."""
        try:
            entries = list_entries(installation, SHARE)
        except Rejected:
            return None
        version = published_tree(entries, self._ledger)
        self._published.update(content for content in version.values() if isinstance(content, bytes))
        self._ledger.record_paths(version)
        if len(numbers := {entry["version"] for entry in entries}) == 1:
            self.versions.setdefault(numbers.pop(), version)
        return version
