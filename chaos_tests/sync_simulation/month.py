"""Thirty days of a folder that three people sync without a replica, followed by a check of the retention policy.

Ana's editor saves one file every minute of the working day, while all three occasionally edit and delete others.
Ben's and Cleo's devices are on for a part of each day, and Cleo's stays off on some days. Most states are therefore
only in Ana's history store. This is also what makes a whole month affordable, because each running device costs the
same CPU time for each save. Idle time is skipped by advancing only the wall clock, as when a laptop sleeps.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from state_machine import limits
from state_machine.machine import StateMachine

from . import disk, loop, network, product
from .device import SHARE, USERS, Device
from .runner import create_group
from .tracker import Tracker

_WORKING_DAYS: Final = [day for day in range(30) if day % 7 < 5]
_HOUR_SECONDS: Final = 3600
_DAY_SECONDS: Final = 24 * _HOUR_SECONDS
_AUTOSAVED: Final = "draft"
_DOCUMENTS: Final = ("brief", "budget", "contract")
_ONLINE_MINUTES: Final = 10  # Ben and Cleo are online this long before and after the day's other edit.
_FILE_BYTES: Final = 4000
_HISTORY_BYTES: Final = 1 << 20  # Half of what one full day writes.


class _State(NamedTuple):
    content: bytes | None  # None after a deletion.
    author: str
    version: int
    published_at: str


class _Month:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._random = random.Random(0)
        self._tracker = Tracker()
        self._devices = [Device(directory, name) for name in USERS[:3]]
        self._states: dict[str, list[_State]] = defaultdict(list)  # By path, oldest first.

    async def work(self, days: int, saves_per_day: int) -> None:
        ana, ben, cleo = self._devices
        await self._tracker.start(self._directory / "tracker", StateMachine())
        await create_group(self._devices)
        ana.folder.mkdir()
        (ana.folder / "readme").write_text("This file never changes.")
        for device in self._devices:
            device.history_bytes = _HISTORY_BYTES
            await device.start()
            await device.add_folder()
            await _until(lambda: self._tracker.history, "the first version")
        midnight = (time.time() // _DAY_SECONDS + 1) * _DAY_SECONDS
        for day in [*_WORKING_DAYS[: days - 1], _WORKING_DAYS[-1]]:
            other_minute = self._random.randrange(saves_per_day)
            for minute in range(saves_per_day):
                _skip_to(midnight + day * _DAY_SECONDS + 9 * _HOUR_SECONDS + 60 * minute)
                is_online = abs(minute - other_minute) <= _ONLINE_MINUTES
                await _set_running(ben, is_running=is_online)
                await _set_running(cleo, is_running=is_online and day % 5 != 1)
                if minute == other_minute:
                    await self._edit_document(day)
                await self._save(ana, _AUTOSAVED, self._random.randbytes(_FILE_BYTES))
            stored_bytes = max(map(_stored_bytes, self._devices))
            print(
                f"Day {day + 1}: {len(self._tracker.history)} versions, up to {stored_bytes} bytes in a store.",
                flush=True,
            )
            assert 0 < stored_bytes <= _HISTORY_BYTES

    async def _edit_document(self, day: int) -> None:
        """Write a state that no hourly or daily version has, because it is replaced or deleted at once."""
        device = self._random.choice([device for device in self._devices if device.is_running])
        path = self._random.choice(_DOCUMENTS)
        if day == 0:  # This file must outlast a whole month of the same member's autosaves.
            device, path = self._devices[0], "notes"
        await self._save(device, path, self._random.randbytes(_FILE_BYTES))
        await self._save(device, path, self._random.randbytes(_FILE_BYTES) if day % 4 else None)

    async def _save(self, device: Device, path: str, content: bytes | None) -> None:
        await _until(self._is_synced, "all devices to catch up")
        before, file = self._tracker.history[-1], device.folder / path
        if content is None:
            file.unlink()
        else:
            file.write_bytes(content)
        device.disk.touched.add(str(file))
        device.disk.changed.set()
        await _until(
            lambda: self._tracker.history[-1] != before and self._all_have(path, content), f"a save of {path}"
        )
        head = self._tracker.history[-1]
        self._states[path].append(_State(content, device.name, head.version, head.shared_at))
        assert head.evicted_until is None, "the trackers have reached a limit"
        assert len(self._tracker.history) < limits.HISTORY_PER_FILE_AND_MEMBER_MAX

    def _is_synced(self) -> bool:
        return all(self._all_have(path, states[-1].content) for path, states in self._states.items())

    def _all_have(self, path: str, content: bytes | None) -> bool:
        return all(_read(device.folder / path) == content for device in self._devices if device.is_running)

    async def check(self) -> None:
        """Find each promised state in its file's log on the device that missed some, and restore it."""
        for device in self._devices:
            await _set_running(device, is_running=True)
        await _until(self._is_synced, "all devices to catch up")
        cleo, count = self._devices[-1], 0
        for path, states in self._states.items():
            log = await cleo.call("client.log", shared=f"{SHARE}/{path}")
            assert not log.warnings, log.warnings
            authors = {change.version: change.changed_by for change in log.changes}
            for state in _promised(path, states):
                assert authors.get(state.version) == state.author, f"{path}@{state.version} is not in the log"
                await self._restore(cleo, path, state)
                count += 1
        print(f"Restored {count} of {sum(map(len, self._states.values()))} states.")

    async def _restore(self, device: Device, path: str, state: _State) -> None:
        shared = f"{SHARE}@{state.version}/{path}"
        await device.call("client.restore", shared=shared)
        await _until(lambda: self._all_have(path, state.content), shared)


async def _set_running(device: Device, *, is_running: bool) -> None:
    if not is_running:
        device.kill()
    elif not device.is_running:
        await device.start()


def _promised(path: str, states: list[_State]) -> list[_State]:
    """Return the states of a file that the manual promises."""
    promised = [state for state in states if state.content][-4:]
    promised += [state for state, following in pairwise(states) if following.content is None][-4:]
    if path == _AUTOSAVED:
        by_day = {state.published_at[:10]: state for state in states}
        by_hour = {state.published_at[:13]: state for state in states if state.published_at > max(by_day)}
        promised += [*by_day.values(), *by_hour.values()]
    return list(dict.fromkeys(promised))


def _stored_bytes(device: Device) -> int:
    return sum(entry.stat().st_size for entry in disk.walk(device.home / "history") if entry.is_file())


def _read(file: Path) -> bytes | None:
    with suppress(FileNotFoundError):
        return file.read_bytes()
    return None


def _skip_to(unix_seconds: float) -> None:
    loop.patch(loop, EPOCH_SECONDS=loop.EPOCH_SECONDS + max(0, int(unix_seconds - time.time())))


async def _until(condition: Callable[[], object], subject: str) -> None:
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {subject}"
        await asyncio.sleep(0.25)


def run(directory: Path, days: int, saves_per_day: int) -> None:
    """Simulate the month in `directory`. With fewer than 22 `days`, the team takes a break before the last one.

    Raises AssertionError or TrimaranError if a promise is broken.
    """
    logging.getLogger("asyncio").addFilter(
        lambda record: not record.msg.startswith("Unclosed")
    )  # From killed daemons.
    disk.install()
    network.install()
    product.install()
    month = _Month(directory)
    loop.LOOP.run_until_complete(month.work(days, saves_per_day))
    loop.LOOP.run_until_complete(month.check())
