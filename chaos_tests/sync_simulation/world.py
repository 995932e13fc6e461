"""One run: a random sequence of edits and faults, followed by the checks for liveness and convergence."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from cluster.api import types as t
from state_machine import limits
from trimaran.errors import TrimaranError
from trimaran.reports import SyncMode
from trimaran.tasks import wait_for_event

from .consent_oracle import ConsentOracle
from .device import GROUP, SHARE, USERS, Device
from .episodes import Episodes
from .files import DIRECTORY, Contents
from .lives import Life
from .loop import LOOP, patch
from .network import NETWORK
from .observer import Observer
from .oracle import Oracle
from .stalls import Stalls
from .trace import Trace
from .tracker import ADDRESS as TRACKER_ADDRESS
from .tracker import Tracker
from .users import Users

_OTHER_MODES: Final[tuple[SyncMode, ...]] = ("two-way", "two-way", "two-way", "receive-only", "mirror")
_PUBLISH_SECONDS: Final = 12.0  # How long an event waits for the version that it has caused.
_FIRST_SYNC_SECONDS: Final = 11.0  # This also covers the housekeeping that follows the start of a daemon.


class World:
    """The devices, users and faults of one run. The same team number and seed always give the same run."""

    def __init__(self, team: int, root: Path, tracker: Tracker, trace: Trace) -> None:
        # Scheduling uses the global generator, so that most changes to the product leave a seed's events as they are.
        random.seed(team)
        self._random = random.Random(f"team {team}")
        self._root = root
        self._tracker = tracker
        self._trace = trace
        others = self._random.choices(_OTHER_MODES, k=self._random.choice((1, 1, 1, 2)))
        modes: list[SyncMode] = ["two-way", "two-way", *others]
        options = random.Random(f"options {team}")
        self._devices = [
            Device(
                root,
                name,
                mode,
                excludes=name != USERS[0] and self._random.random() < 0.2,
                has_guard=name == USERS[0] or options.random() < 0.5,
                syncs_group=mode != "two-way" and options.random() < 0.5,
            )
            for name, mode in zip(USERS, modes, strict=False)
        ]
        self._writers = [device for device in self._devices if device.publishes]
        # The first sync of these devices overlaps with the faults.
        self._newcomers = self._devices[1:] if self._random.random() < 0.2 else []
        self._contents = contents = Contents()
        self._consent_oracle = ConsentOracle(trace)
        self._oracle = Oracle(trace)
        self._users = Users(self._random, contents, self._oracle, trace)
        self._observer = Observer(tracker, self._devices, contents, self._oracle, trace)
        self._has_published = {name: asyncio.Event() for name in USERS}
        self._withdrawn_in_snapshot: set[int] = set()
        self._recorded_in_snapshot: set[int] = set()
        self._observer.answer_questions = self._delete_withdrawn_files

    async def run(self, seed: int, events: int) -> None:
        """Play random events after `set_up`, and check the outcome. Violations are reported to the trace."""
        random.seed(seed)
        self._random.seed(f"events {seed}")
        # A low limit makes the tracker prune even a short history.
        patch(limits, AUTOMATIC_VERSIONS_RETAINED=self._random.choice((1, 2, 10)))
        if seed % 2:  # No version counts as recent, so the history of a file protects none.
            patch(limits, HISTORY_RETENTION_MS=-limits.DAY_MS)
        for device in self._newcomers:
            await device.add_folder()
        if self._random.random() < 0.8:  # Otherwise a restore may lose the whole share.
            await self._save_snapshot(self._devices[0])
        NETWORK.failure_rate = self._random.choice((0.0, 0.0, 0.01, 0.05))
        LOOP.slow_job_rate = self._random.choice((0.0, 0.02))
        faults: dict[Callable[[Device], Awaitable[None]], int] = {
            self._toggle_online: 4,
            self._toggle_quorum: 1,
            self._crash: 4,
            self._fill_disk: 2,
            self._race: 4,
            self._strand_version: 3,
            self._interrupt_transfer: 2,
            self._drop_connections: 3,
            self._revert: 2,
            self._withdraw: 2,
            self._restore: 2,
            self._roll_back: 1,
            self._roll_back_unnoticed: 2,
            self._restart_tracker: 1,
        }
        # Each run has only some kinds of fault, which finds more bugs than an even mix ("swarm testing").
        weights = {fault: weight for fault, weight in faults.items() if self._random.random() < 0.5}
        weights |= {self._edit: 10, self._work: 2, self._recover: 2, self._save_snapshot: 1}
        if random.Random(f"purge run {seed}").random() < 0.25:
            weights[self._purge] = 4
        stalls = Stalls(seed, self._tracker, self._users, self._trace)
        for event in self._random.choices(list(weights), list(weights.values()), k=events):
            await event(self._random.choice(self._devices + self._writers))
            stalls.maybe_raise(self._devices)
            await asyncio.sleep(self._random.random() * self._random.choice((0.1, 1.0, 3.0)))
            for device in self._devices:
                await self._observer.check_status(device)
        await self._heal()
        if stalls.is_enabled and events:
            await stalls.check_health(self._writers)
            await self._observer.expect_convergence()
        elif events:
            await Episodes(
                self._random,
                self._writers,
                self._users,
                self._observer,
                self._trace,
                self._disturb,
                self._recover,
                self._converge,
            ).play_one(is_accident=seed % 5 == 0)
            if seed % 5:
                await self._play_life()

    async def _play_life(self) -> None:
        owner = self._writers[0]
        await Life(
            self._random,
            self._random.choice(self._writers[1:]),
            owner,
            Users(self._random, self._contents, self._consent_oracle, self._trace),
            self._users,
            self._consent_oracle,
            self._observer,
            self._trace,
            self._disturb,
            self._disconnect,
            self._recover,
            lambda device: self._tracker.admit(GROUP, device.name, owner.name),
            self._converge,
        ).play()

    async def set_up(self, homes: Path) -> None:
        """Start the devices with copies of the logged-in `homes`, and wait until they are idle."""
        self._observer.install()
        self._tracker.on_published = self._published
        self._tracker.on_withdrawn = self._observer.withdrawn
        # After a restore, a member's device that never returns might have any content.
        for user in USERS[len(self._devices) :]:
            await self._tracker.leave(GROUP, user)
        self._tracker.save_snapshot()
        first = self._devices[0]
        for device in self._devices:
            shutil.copytree(homes / device.name, device.home.parent)
            if self._random.random() < 0.3:
                device.history_bytes = 1  # No snapshot fits, so overwritten content is gone.
            self._trace.note(
                device.name,
                f"is {device.mode}, excludes={device.excludes}, history_bytes={device.history_bytes},",
                f"has_guard={device.has_guard}, syncs_group={device.syncs_group}",
            )
            await device.start()
            if device is first:
                first.folder.mkdir()
                for path in ("a", "d/a", "d/c"):
                    self._users.save(first, path)
            if device not in self._newcomers:
                await device.add_folder()
            await self._has_published[first.name].wait()
        await asyncio.sleep(_FIRST_SYNC_SECONDS)

    async def warm_up(self) -> None:
        """Run the common code paths after `set_up`, without faults."""
        await self.run(seed=0, events=0)
        for device in self._writers:
            await self._work(device, is_large=True)
        await self._heal()

    async def _heal(self) -> None:
        """End the faults, first for two devices while the others are away, and then for all."""
        NETWORK.failure_rate = LOOP.slow_job_rate = 0.0
        self._tracker.consensus.cut_off = False
        self._tracker.consensus.catch_up()
        pair = self._random.sample(self._writers, 2)
        self._trace.note("", f"--- The faults end for {pair[0].name} and {pair[1].name}.")
        for device in self._devices:
            device.disk.trap = None
            if device in pair:
                await self._recover(device)
            else:
                self._disconnect(device)
        await self._observer.expect_agreement(pair)
        self._trace.note("", "--- The faults end for all devices.")
        await self._converge()

    async def _converge(self) -> None:
        for device in self._devices:
            device.disk.trap = None
            await self._recover(device)
        await self._observer.expect_convergence()

    def _published(self, version: t.FileView) -> None:
        self._observer.published(version)
        if included := list(filter(version.includes, self._tracker.history)):
            previous, tree = self._contents.in_version(included[-1]), self._contents.in_version(version)
            self._consent_oracle.check_version(f"@{version.version}", version.shared_by, previous, tree)
        self._has_published[version.shared_by].set()

    # --- Users ---

    async def _edit(self, device: Device) -> None:
        for _ in range(self._random.randint(1, 3)):
            self._users.edit(device)

    async def _work(self, device: Device, *, is_large: bool = False) -> None:
        """Save a much-edited file, and return at the moment at which the tracker commits the device's next version."""
        self._users.save(device, self._users.last_saved, is_large=is_large)
        if device.publishes and device.is_online:
            self._has_published[device.name].clear()
            await wait_for_event(self._has_published[device.name], _PUBLISH_SECONDS)

    async def _revert(self, device: Device) -> None:
        await self._run_on_earlier_version(device, "restore")

    async def _withdraw(self, device: Device) -> None:
        await self._run_on_earlier_version(device, "rm")

    async def _purge(self, device: Device) -> None:
        """Purge a file that one of the latest versions has."""
        history = self._tracker.history
        trees = map(self._contents.in_version, history[-3:])
        paths = sorted({path for tree in trees for path, entry in tree.items() if entry != DIRECTORY})
        if device.is_online and paths:
            path, before = self._random.choice(paths), list(history)
            self._trace.note(device.name, "runs purge", path)
            try:
                result = await device.call("client.purge", shared=f"{SHARE}/{path}")
            except TrimaranError as error:
                self._trace.note(device.name, "  purge fails:", error.message)
            else:
                if not result.unread_versions:
                    self._observer.check_purge(path, before)

    async def _delete_withdrawn_files(self, device: Device) -> None:
        """Delete the files with withdrawn content that a device asks its user about."""
        status = await device.status() if self._observer.ever_recorded else None
        asked = {
            path
            for question in (status.questions if status else ())
            if question.kind == "secrets"
            for path in question.paths
        }
        for path, entry in self._contents.on_disk(device.folder).items() if asked else ():
            if f"{device.folder}/{path}" in asked and entry.edit in self._observer.ever_recorded:
                self._trace.event(device.name, "is asked about withdrawn content", path)
                self._users.delete(device, path)

    async def _run_on_earlier_version(self, device: Device, command: str, among: int = 3) -> None:
        """Run a command on one of the `among` versions before the head."""
        if device.is_online and (earlier := self._tracker.history[-1 - among : -1]):
            shared = f"{SHARE}@{self._random.choice(earlier).version}"
            self._trace.note(device.name, "runs", command, shared)
            try:
                await device.call(f"client.{command}", shared=shared)
            except TrimaranError as error:
                self._trace.note(device.name, f"  {command} fails:", error.message)

    # --- Faults of devices ---

    def _disconnect(self, device: Device) -> None:
        if device.address not in NETWORK.offline:
            self._trace.event(device.name, "goes offline")
            NETWORK.disconnect(device.address)

    def _kill(self, device: Device) -> None:
        self._trace.event(device.name, "crashes")
        device.kill()
        LOOP.call_later(self._random.choice((0.1, 2.0, 10.0)), self._restart, device)

    def _restart(self, device: Device) -> None:
        if not device.process.is_alive:
            self._trace.note(device.name, "restarts")
            device.start()

    async def _recover(self, device: Device) -> None:
        if device.disk.is_full or device.address in NETWORK.offline:
            self._trace.note(device.name, "is online and has space")
        device.disk.is_full = False
        NETWORK.reconnect(device.address)
        self._restart(device)

    async def _toggle_online(self, device: Device) -> None:
        if device.is_online:
            self._disconnect(device)
        else:
            await self._recover(device)

    async def _during_step(self, device: Device, action: Callable[[], object]) -> None:
        """Give a daemon some work, and run `action` between two of its system calls."""
        from_rename = self._random.random() < 0.5
        calls = int(self._random.expovariate(1 / 4 if from_rename else 1 / 30))
        device.disk.set_trap(action, calls, from_rename=from_rename)
        await self._random.choice((self._edit, self._work))(self._random.choice(self._writers))

    async def _crash(self, device: Device) -> None:
        await self._during_step(device, lambda: self._kill(device))

    async def _fill_disk(self, device: Device) -> None:
        await self._during_step(device, lambda: self._fill(device))

    def _fill(self, device: Device) -> None:
        self._trace.event(device.name, "runs out of space")
        device.disk.is_full = True

    def _disturb(self, device: Device) -> None:
        if fault := self._random.choice((self._kill, self._fill, None)):
            device.disk.set_trap(
                lambda: fault(device), int(self._random.expovariate(1 / 30)), from_rename=False
            )

    async def _race(self, device: Device) -> None:
        def edit() -> None:
            self._trace.event(device.name, "edits during a step")
            if self._random.random() < 0.5:
                self._users.save(device, self._users.last_saved)
            else:
                self._users.edit(device)

        await self._during_step(device, edit)

    async def _strand_version(self, device: Device) -> None:
        """Publish and vanish, before the response arrives or while the others are fetching the version."""
        self._users.edit(device)
        await self._work(device)
        if self._random.random() < 0.5:
            await asyncio.sleep(self._random.random() * 0.3)
        elif device.is_online and self._has_published[device.name].is_set():
            self._trace.event(device.name, "loses the response")
        self._disconnect(device)
        if self._random.random() < 0.3:
            self._kill(device)
        if self._random.random() < 0.5:
            other = self._random.choice(self._writers)
            await self._work(other)
            if self._random.random() < 0.3:
                await self._run_on_earlier_version(other, "rm", among=1)

    async def _interrupt_transfer(self, device: Device) -> None:
        await self._work(device, is_large=True)
        await asyncio.sleep(self._random.random())
        victim = self._random.choice((device, self._random.choice(self._devices)))
        self._random.choice((self._disconnect, self._kill))(victim)

    async def _drop_connections(self, device: Device) -> None:
        """Silently drop a device's connections to its peers, to the tracker or to both, often during a transfer."""
        if self._random.random() < 0.5:
            await self._work(self._random.choice(self._writers), is_large=True)
            await asyncio.sleep(self._random.random())
        peers, tracker = [other.address for other in self._devices], [TRACKER_ADDRESS]
        targets = {"its peers": peers, "the tracker": tracker, "all hosts": peers + tracker}
        target = self._random.choice(list(targets))
        self._trace.event(device.name, f"silently loses its connections to {target}")
        NETWORK.drop_silently(device.address, targets[target])

    # --- Faults of the tracker ---

    async def _toggle_quorum(self, _: Device) -> None:
        consensus = self._tracker.consensus
        consensus.cut_off = not consensus.cut_off
        consensus.catch_up()
        self._trace.event("tracker", "loses its quorum" if consensus.cut_off else "regains its quorum")

    async def _save_snapshot(self, _: Device) -> None:
        self._trace.note("tracker", "saves a snapshot")
        self._tracker.save_snapshot()
        self._withdrawn_in_snapshot = set(self._oracle.withdrawn)
        self._recorded_in_snapshot = set(self._oracle.recorded)

    async def _restore(self, _: Device) -> None:
        self._trace.event("tracker", "is restored")
        await self._go_back(self._tracker.restore_snapshot)

    async def _roll_back(self, _: Device) -> None:
        self._trace.event("tracker", "is rolled back")
        await self._go_back(self._tracker.roll_back)

    async def _roll_back_unnoticed(self, _: Device) -> None:
        """Roll back a tracker together with its owner's device, which then publishes before the others return.

        The owner is offline from the backup to the rollback, so it knows as little as a restored home would.
        """
        owner, colleague = self._random.sample(self._writers, 2)
        self._disconnect(owner)
        await self._save_snapshot(owner)
        await self._recover(colleague)
        for _count in range(self._random.randint(1, 2)):
            self._users.edit(colleague)
            await self._work(colleague)
        await asyncio.sleep(self._random.random() * 2)
        for device in self._devices:
            self._disconnect(device)
        await self._roll_back(owner)
        await self._recover(owner)
        self._users.turn_to_any_file()  # Otherwise nearly every lost edit would become a conflict.
        for _count in range(self._random.randint(1, 3)):
            self._users.edit(owner)
            await self._work(owner)
        if self._has_published[owner.name].is_set():
            self._trace.event(owner.name, "publishes before the rollback is noticed")
        # A one-way folder that returns first finds a head without the work that it has already received.
        for device in self._devices:
            if not device.publishes and self._random.random() < 0.7:
                await self._recover(device)
                await asyncio.sleep(self._random.random() * _PUBLISH_SECONDS)

    async def _restart_tracker(self, _: Device) -> None:
        self._trace.event("tracker", "restarts")
        await self._tracker.restart(self._root / f"tracker-{LOOP.now}")

    async def _go_back(self, start_from_snapshot: Callable[[Path], Awaitable[None]]) -> None:
        # The withdrawals since the snapshot are undone until a device that has seen them connects.
        self._oracle.withdrawn &= self._withdrawn_in_snapshot
        self._oracle.recorded &= self._recorded_in_snapshot
        await start_from_snapshot(self._root / f"tracker-{LOOP.now}")
        self._observer.tracker_restored()
