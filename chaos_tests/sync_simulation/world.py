"""One simulated run: random actions of users, random faults, and the properties that must hold."""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Callable
from typing import Final

from cluster.api import types as t
from peer.home.records import Selection
from peer.manifest import Manifest
from peer.paths import conflict_original_path
from peer.storage.plan import Step, target_entries
from peer.sync.planning.merge import Tree
from trimaran.reports import SyncMode, SyncState

from .device import BUSY_TIMEOUT_SECONDS, SETTLE_SECONDS, Device, caching_selector
from .disk import DIRECTORY, TOP, Entry
from .trackers import Request, Trackers

EVENTS: Final = 70  # The number of random events in a run.
HEALING_ROUNDS_MAX: Final = 40
STEPS_MAX: Final = 200  # A device that does not come to rest after this many steps is in a loop.
# Some of these paths are below others, so that files and directories compete for a name.
_SHARED_PATHS: Final = ("a", "b.txt", "d", "d/a", "d/b.skip", "e", "e/f", "e/f/a")
_PRIVATE_PATHS: Final = ("a", "d", "d/a")
_OTHER_MODES: Final[tuple[SyncMode, ...]] = ("two-way", "two-way", "receive-only", "mirror")


class ViolationError(Exception):
    """A property does not hold. `rule` names it."""

    def __init__(self, rule: str, detail: object) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule


class World:
    """The state of one run. The same seed always gives the same run.

    Every save writes new, unique content, so that a lost edit can be detected. Each two-way device also has a private
    directory that no other user touches. Its final content is thus known exactly, which exposes reverted edits and
    deleted files that come back.
    """

    def __init__(self, seed: int, *, is_verbose: bool = False) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.trackers = Trackers()
        self.manifests: dict[str, Manifest] = {}  # Every manifest that a device has built, by id.
        self.delayed: list[Request] = []  # Requests that have timed out, and may still arrive.
        self.counts: Counter[str] = Counter()  # How often each step and event has occurred.
        self._trees: dict[tuple[str, Selection], Tree] = {}  # A cache for `tree`.
        # By device: the last manifest id and disk contents that were compared and found equal.
        self._matches: dict[str, tuple[str, dict[str, Entry]]] = {}
        self._is_verbose = is_verbose
        self._failure_rate = self.random.choice((0.0, 0.1, 0.3))

        # The saved content that no user has overwritten or deleted, and the device on which it was saved.
        self._live: dict[bytes, Device] = {}
        # For each stamp, the stamps of the files that its author had seen at that path and replaced.
        self._ancestors: dict[int, frozenset[int]] = {0: frozenset()}
        self._deleted: set[int] = set()  # The stamps of the deleted or renamed files, and of their ancestors.
        self._private: dict[
            str, dict[str, Entry]
        ] = {}  # By directory: the files as their only writer left them.
        self._deployed: dict[str, t.FileView] = {}  # By device: the last version for which its hook ran.
        self._was_reverted = False  # Whether a user has deliberately gone back to older content.
        self._skipped: set[int] = set()  # The numbers of the versions that a revert has skipped.
        self._republishers: set[str] = set()  # The devices that have rebased a version that a revert skipped.
        # After a tracker restore, a revert or a deletion that follows an interrupted update, the true base of a path may
        # be unknown. The engine then keeps both sides, so conflicts need no concurrent edits.
        self._is_base_uncertain = False

        modes: list[SyncMode] = [
            "two-way",
            "two-way",
            *self.random.choices(_OTHER_MODES, k=self.random.randint(1, 3)),
        ]
        self.devices = [
            Device(
                self, f"device{number}", mode, ("*.skip",) if number and self.random.random() < 0.2 else ()
            )
            for number, mode in enumerate(modes)
        ]

    def run(self) -> None:
        """Inject random events, then end all faults and let the devices settle. Raises ViolationError."""
        weights: dict[Callable[[Device], object], float] = {
            self._edit: 20,
            self._catch_up: 15,
            self._advance: 25,
            Device.scan: 5,
            self._refresh_view: 5,
        }
        # Each run has only some kinds of fault, which finds more bugs than an even mix ("swarm testing").
        faults = {
            self._toggle_online: 5,
            self._crash: 4,
            self._toggle_disk_full: 3,
            self._prune: 2,
            self._restore: 2,
            self._revert: 2,
            self._strand_version: 2,
            self._lose_versions: 1,
            self._work: 8,
        }
        weights |= {fault: weight for fault, weight in faults.items() if self.random.random() < 0.5}
        weights |= {self._save_snapshot: 2, self._deliver_delayed: 3}
        for event in self.random.choices(list(weights), list(weights.values()), k=EVENTS):
            self.now += self.random.random()
            device = self.random.choice(self.devices)
            self.log(device, event.__name__.lstrip("_"))
            event(device)
            if device.is_scanned:
                self._check_status(device, device.status().state)
        self._heal()
        self._check_final_state()

    def is_unlucky(self) -> bool:
        """Decide whether one transfer or request fails."""
        return self.random.random() < self._failure_rate

    def tree(self, manifest_id: str, selection: Selection = Selection()) -> Tree:  # noqa: B008
        """Return the selected entries of a version."""
        key = manifest_id, selection
        if key not in self._trees:
            self._trees[key] = target_entries(self.manifests[manifest_id], TOP, caching_selector(selection))
        return self._trees[key]

    def log(self, device: Device, *details: object) -> None:
        if self._is_verbose:
            print(f"{self.now:6.1f} {device.name} ({device.folder.mode})", *details)

    # --- Users ---

    def _edit(self, device: Device) -> None:
        """Save, delete, rename or chmod one path."""
        disk, choose = device.disk, self.random.choice
        if TOP not in disk:
            return
        private = f"{TOP}/only-{device.name}"
        is_private = device.folder.publishes and self.random.random() < 0.3
        if is_private:
            paths = [f"{private}/{path}" for path in _PRIVATE_PATHS]
        else:
            paths = [f"{TOP}/{path}" for path in _SHARED_PATHS]
            paths += [
                path for path in disk if conflict_original_path(path) and not path.startswith(f"{TOP}/only-")
            ]
        path, action = choose(paths), choose(("save", "save", "save", "delete", "rename", "chmod", "mkdir"))
        if action in ("delete", "rename", "chmod"):
            path = choose([path for path in paths if path in disk] or paths)
        old, before = disk.get(path), dict(disk)
        if action == "save" and disk.make_parents(path):
            self._save(device, path)
        elif action == "mkdir" and disk.make_parents(path):
            disk.setdefault(path, DIRECTORY)
        elif action == "delete":
            self._delete(device, path)
        elif action == "chmod" and old is not None and old != DIRECTORY:
            disk[path] = self.restamp(old._replace(executable=not old.executable))
        elif action == "rename" and old is not None:
            self._rename(device, path, choose(paths))
        self.log(device, action, path, disk.get(path))
        if device.folder.publishes:
            for gone in before.keys() - disk.keys():
                self._deleted |= {before[gone].stamp, *self._ancestors[before[gone].stamp]}
        if is_private:
            self._private[private] = {
                path: disk[path] for path in disk.subtree(private) if disk[path] != DIRECTORY
            }
        device.is_scanned = False
        self._is_base_uncertain |= bool(device.journal)

    def _save(self, device: Device, path: str) -> None:
        disk, old = device.disk, device.disk.get(path)
        self._delete(device, path)
        disk[path] = self.restamp(old if old and old != DIRECTORY else Entry(b""), is_new_content=True)
        self._live[disk[path].content] = device
        device.is_scanned = False
        self._is_base_uncertain |= bool(device.journal)

    def _delete(self, device: Device, path: str) -> None:
        for inner in device.disk.subtree(path):
            content = device.disk.pop(inner).content
            # A user who cannot publish deletes only a local copy of what the group has.
            if device.folder.publishes or self._live.get(content) is device:
                self._live.pop(content, None)

    def _rename(self, device: Device, source: str, target: str) -> None:
        disk = device.disk
        is_nested = f"{target}/".startswith(f"{source}/") or source.startswith(f"{target}/")
        # Renaming a file to an excluded name would take it out of the group.
        if is_nested or not device.takes(target) or not disk.make_parents(target):
            return
        self._delete(device, target)
        self._move(device, source, target)
        self.log(device, "renames to", target)

    def _move(self, device: Device, source: str, target: str) -> None:
        """Rename a subtree. Its files start new lineages, because each path is merged on its own."""
        for path in device.disk.rename(source, target):
            if device.disk[path] != DIRECTORY:
                device.disk[path] = self.restamp(device.disk[path]._replace(stamp=0))

    def _work(self, device: Device) -> None:
        """Save one much-edited file, and give the device the time to publish it. This makes histories longer."""
        self._catch_up(device)
        if TOP in device.disk:
            self._save(device, f"{TOP}/{_SHARED_PATHS[0]}")
        device.scan()
        self.now += SETTLE_SECONDS
        self._catch_up(device)

    def _lose_versions(self, device: Device) -> None:
        """Restore the trackers after a few more versions, which the other devices have received in part."""
        self._work(device)
        self._save_snapshot(device)
        for _ in range(2):
            self._work(device)
            for other in self.random.sample(self.devices, k=len(self.devices) - 1):
                self._catch_up(other)
        self._restore(device)

    def _strand_version(self, device: Device) -> None:
        """Publish and go offline, so that another user has to continue from an earlier version."""
        self._edit(device)
        self._work(device)
        device.is_online = False
        self._revert(self.random.choice(self.devices))

    def _revert(self, device: Device) -> None:
        """Run `restore @N`, usually with the newest version that the device can get, as its status suggests."""
        history = self.trackers.history
        reachable = [version for version in history if device.can_fetch_manifest(version)]
        if not device.is_online or not reachable or reachable[0] is history[-1]:
            return
        seen = reachable[-1]
        is_skip = seen is not history[-1]
        restored = seen if is_skip and self.random.random() < 0.8 else self.random.choice(reachable)
        if restored.manifest_id != history[-1].manifest_id and device.collect(self._contents(restored)):
            self._publish_revert(device, restored, seen)

    def _publish_revert(self, device: Device, restored: t.FileView, seen: t.FileView) -> None:
        """Go back to `restored`, undoing the versions up to `seen` and skipping the later ones."""
        history = self.trackers.history
        is_skip = seen is not history[-1]
        manifest, skipped_after = self.manifests[restored.manifest_id], seen.version_id if is_skip else 0
        version = self.trackers.publish(
            Request(device.name, manifest, history[-1].version_id, None, False, skipped_after)
        )
        assert version is not None
        device.held.append(version)
        self._skipped.update(listed.version for listed in history if listed.version > seen.version)
        self.log(device, "reverts to", restored.version, "as", version.version, "after", skipped_after)
        self.counts["skips" if is_skip else "reverts"] += 1
        # After a tracker restore, any version that is published by hand may replace a mirror's newer files.
        self._was_reverted |= self.trackers.era > 0
        if restored is not seen:
            self._was_reverted = self._is_base_uncertain = True
            # Paths matter, because `seen` may have both names of a file whose rename is only half published.
            before, after = (
                {(entry.path, entry.file_hash) for entry in self.manifests[listed.manifest_id].files}
                for listed in (seen, restored)
            )
            put_back = {content for _, content in after - before}
            for content in {content for _, content in before - after} - put_back:
                self._live.pop(content, None)

    def _contents(self, version: t.FileView) -> set[bytes]:
        return {entry.file_hash for entry in self.manifests[version.manifest_id].files}

    def restamp(self, entry: Entry, *, is_new_content: bool = False) -> Entry:
        """Return a successor of a file, with a new stamp."""
        stamp = len(self._ancestors)
        self._ancestors[stamp] = self._ancestors[entry.stamp] | {entry.stamp}
        return Entry(b"%032d" % stamp if is_new_content else entry.content, entry.executable, stamp)

    # --- Daemons and faults ---

    def _advance(self, device: Device) -> None:
        for _ in range(self.random.randint(1, 4)):
            device.advance()

    def _catch_up(self, device: Device) -> None:
        """Run a device without interference until it rests, or for a while if it does not."""
        device.refresh_view()
        device.scan()
        for _ in range(self.random.choice((5, 10, STEPS_MAX))):
            if not device.advance():
                break

    def _refresh_view(self, device: Device) -> None:
        device.refresh_view(loads_history=not self.is_unlucky())

    def _toggle_online(self, device: Device) -> None:
        device.is_online = not device.is_online

    def _toggle_disk_full(self, device: Device) -> None:
        device.is_disk_full = not device.is_disk_full

    def _crash(self, device: Device) -> None:
        self._advance(device)
        self.counts["crashes"] += 1
        device.restart()

    def _deliver_delayed(self, _: Device) -> None:
        if self.delayed:
            self.trackers.publish(self.delayed.pop(0))

    def _prune(self, _: Device) -> None:
        if len(self.trackers.history) > 2:
            self.trackers.prune(self.random.randrange(len(self.trackers.history) - 1))

    def _save_snapshot(self, _: Device) -> None:
        self.trackers.save_snapshot()

    def _restore(self, _: Device) -> None:
        self.counts["restores"] += 1
        self._is_base_uncertain = True
        self.trackers.restore_snapshot()
        self.delayed.clear()

    def _heal(self) -> None:
        self._failure_rate = 0.0
        self.delayed.clear()
        for device in self.devices:
            device.is_online, device.is_disk_full = True, False
        if self._settle():
            return
        if not self._replace_vanished_head() or not self._settle():
            raise ViolationError("no convergence", [device.status() for device in self.devices])

    def _settle(self) -> bool:
        """Run all devices, and return whether they have come to rest."""
        for _ in range(HEALING_ROUNDS_MAX):
            self.now += BUSY_TIMEOUT_SECONDS / 3
            is_quiet = True
            for device in self.devices:
                device.refresh_view()
                device.scan()
                for steps in range(STEPS_MAX + 1):
                    if steps == STEPS_MAX:
                        raise ViolationError("no convergence", f"{device.name} is in a loop")
                    if not device.advance():
                        break
                    is_quiet = False
                state = device.status().state
                self._check_status(device, state)
                is_quiet &= state not in (SyncState.SYNCING, SyncState.WAITING)
            if is_quiet:
                return True
        return False

    def _replace_vanished_head(self) -> bool:
        """Follow the backup guide if a restore has brought back a version that no device has any more.

        Its manifest is gone if it was pruned, and a file is gone if it was overwritten without a snapshot.
        Return False if the head has neither problem.
        """
        trackers, device = self.trackers, self.devices[0]
        history, head = trackers.history, trackers.head
        if head is None:
            return False
        lacks_manifest = head in trackers.ever_pruned and not device.can_fetch_manifest(head)
        restored = [self._contents(version) for version in history if version.era < trackers.era]
        if not lacks_manifest and device.collect(self._contents(head) & set().union(*restored)):
            return False
        self.counts["vanished heads"] += 1
        for other in self.devices:
            suggested = re.search(r"@(\d+)", other.status().message)
            if suggested and int(suggested[1]) not in [version.version for version in history]:
                raise ViolationError("false status", f"{other.name} suggests a version that is not listed")
        reachable = [version for version in history if device.can_fetch_manifest(version)]
        if lacks_manifest and reachable:
            self._publish_revert(device, reachable[-1], reachable[-1])
        else:
            device.replace_head()
            self._was_reverted = True
        return True

    # --- Properties ---

    def make_conflict_copy(self, device: Device, step: Step, free_path: str) -> None:
        """Rename a local entry to a conflict copy, and check that neither side knew of the other."""
        assert step.new is not None
        self.counts["conflicts"] += 1
        self.log(device, "makes", free_path)
        ours, theirs = device.disk[step.path].stamp, step.new.mtime_ns
        is_sequential = (
            ours and theirs and (ours in self._ancestors[theirs] or theirs in self._ancestors[ours])
        )
        is_private = step.path.startswith(f"{TOP}/only-")
        if (is_sequential or is_private) and not self._is_base_uncertain:
            raise ViolationError("conflict without concurrent edits", f"{step.path} on {device.name}")
        self._move(device, step.path, free_path)

    def note_rebase(self, device: Device) -> None:
        """Allow conflicts if several devices republish skipped versions, because one may have an older one."""
        self._republishers.add(device.name)
        self._is_base_uncertain |= len(self._republishers) > 1

    def check_hook(self, device: Device) -> None:
        """Check that a hook runs on a consistent version, and never on an older one than before."""
        version = device.copy.base
        assert version is not None
        previous = self._deployed.get(device.name, version)
        is_rollback = version.version < previous.version or self._has_older_file(version, previous)
        is_untouched = device.is_scanned and not device.local.disk.changes
        is_partial = is_untouched and self._differences(device, version.manifest_id)
        if is_rollback or is_partial or self.manifests[version.manifest_id].busy:
            raise ViolationError("bad deployment", f"version {version.version} on {device.name}")
        self._deployed[device.name] = version

    def _has_older_file(self, version: t.FileView, previous: t.FileView) -> bool:
        """Whether a version has a file that a user had overwritten by the time of `previous`, and has not restored.

        After a tracker restore, a file that a user has deleted may return as the older lost work of another device.
        """
        may_return = self._deleted if version.era > 0 else set()
        before = {entry.path: entry for entry in self.manifests[previous.manifest_id].files}
        is_deliberate = self._was_reverted or previous.version in self._skipped
        return not is_deliberate and any(
            entry.file_hash != old.file_hash and entry.mtime_ns in self._ancestors[old.mtime_ns]
            for entry in self.manifests[version.manifest_id].files
            if (old := before.get(entry.path)) is not None and old.mtime_ns not in may_return
        )

    def _check_status(self, device: Device, state: SyncState) -> None:
        if device.is_scanned and state is SyncState.UP_TO_DATE:
            head = device.situation().head
            assert head is not None
            if differences := self._differences(device, head.manifest_id):
                raise ViolationError("false status", f"{device.name} differs at {differences}")

    def _differences(self, device: Device, manifest_id: str) -> list[str]:
        """Return the selected paths at which a device's disk differs from a version."""
        if self._matches.get(device.name) == (manifest_id, device.disk):
            return []
        version = self.tree(manifest_id, device.folder.selection)
        expected = {path: (item.content, item.executable) for path, item in version.items()}
        found = {
            path: (entry.content, entry.executable)
            for path, entry in device.disk.items()
            if device.takes(path)
        }
        paths = set(expected)
        if device.folder.mode != "receive-only":
            paths.update(path for path in found if not device.has_excluded_entries(path))
        differences = [path for path in sorted(paths) if expected.get(path) != found.get(path)]
        if not differences:
            self._matches[device.name] = manifest_id, dict(device.disk)
        return differences

    def _check_final_state(self) -> None:
        head = self.trackers.head
        assert head is not None
        tree = self.tree(head.manifest_id)
        published = {item.content for item in tree.values()}
        for content, device in self._live.items():
            # An excluded file, and a change in a receive-only folder, only have to stay on their device.
            local_paths = [path for path, entry in device.disk.items() if entry.content == content]
            is_kept_locally = any(
                not device.folder.publishes or not device.takes(path) for path in local_paths
            )
            if content not in published and not is_kept_locally and device.folder.mode != "mirror":
                raise ViolationError("lost edit", f"{int(content)} of {device.name}")
        for device in self.devices:
            status = device.status()
            is_kept_back = not device.folder.publishes and status.code in ("local-changes", "ahead")
            if status.state is not SyncState.UP_TO_DATE and not is_kept_back:
                raise ViolationError("no convergence", f"{device.name} is {status}")
        if head.is_busy:
            raise ViolationError("no convergence", "the head still has busy paths")
        for directory, files in self._private.items():
            expected = {path: (entry.content, entry.executable) for path, entry in files.items()}
            found = {
                path: (item.content, item.executable)
                for path, item in tree.items()
                if item.is_file and path.startswith(f"{directory}/")
            }
            if found != expected and not self._is_base_uncertain:
                raise ViolationError("undone change", f"{directory} has {found} instead of {expected}")
