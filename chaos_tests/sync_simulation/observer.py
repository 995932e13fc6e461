"""Watches versions, disks, statuses and hooks, and checks convergence and liveness."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from cluster.api import types as t
from peer.manifest import Manifest
from peer.manifest_folder import ManifestFolder
from peer.paths import conflict_original_path
from peer.sharing.gone import GONE
from peer.sync.exec_hooks import hook_process
from peer.sync.publish.sender import VersionSender
from state_machine.schema.withdrawals import Withdrawal
from trimaran.errors import TrimaranError
from trimaran.reports import SyncFolder, SyncState

from .device import GROUP, SHARE, TIMINGS, Device
from .files import (
    DIRECTORY,
    EMPTY,
    Contents,
    Entry,
    Tree,
    describe,
    differing_paths,
    edits_in,
    is_within,
    overlap,
)
from .loop import LOOP, patch
from .oracle import Oracle, is_name_clash
from .trace import Trace
from .tracker import Tracker

PATIENCE_SECONDS: Final = 180.0  # This outlasts every lease and backoff.
_NOTICE_SECONDS: Final = 5.0  # A daemon with a file watcher must notice an edit within this time.


class Observer:
    """Passes what happens in a run to the oracle and the trace."""

    def __init__(
        self, tracker: Tracker, devices: list[Device], contents: Contents, oracle: Oracle, trace: Trace
    ) -> None:
        self._tracker = tracker
        self._devices = devices
        self._contents = contents
        self._oracle = oracle
        self._trace = trace
        self._versions: dict[int, t.FileView] = {}  # By id, including those that are no longer listed.
        self._withdrawn: set[int] = set()  # Version ids.
        self._withdrawals: set[int] = set()  # The revisions of the records that a tracker has ever had.
        self.ever_recorded: set[int] = set()  # The edits in those records.
        self._blocked: set[int] = set()  # The edits that were ever withdrawn with enforcement.
        self._lost: set[int] = set()  # Version ids.
        self._has_unrelated_share = False  # A lost share was started anew, without its history.
        self._era_of_last_withdrawal = 0
        self._deployed: dict[Device, t.FileView] = {}
        self._hook_runs: dict[Path, hook_process.Run] = {}  # By state file.
        self._last_read: dict[Device, Tree] = {}
        # By version id: the trees before and after each version that its author has not recorded yet.
        self._unconfirmed: dict[int, tuple[Tree, Tree]] = {}
        self._lost_unconfirmed: set[int] = set()  # Version ids.
        self.answer_questions: Callable[[Device], Awaitable[None]] | None = None  # Called during every wait.

    def install(self) -> None:
        """Record every manifest that is saved, and check each hook instead of starting its process."""
        save, record_version = ManifestFolder.save, VersionSender.record_version

        def record(folder: ManifestFolder, manifest: Manifest) -> None:
            self._contents.manifests[manifest.id] = manifest
            save(folder, manifest)

        async def confirm(sender: Any, live: Any, version: t.FileView, *others: Any, **options: Any) -> None:
            await record_version(sender, live, version, *others, **options)
            self._unconfirmed.pop(version.version_id, None)

        patch(ManifestFolder, save=record)
        patch(VersionSender, record_version=confirm)
        patch(
            hook_process,
            start=self._run_hook,
            read_state=lambda file: (self._hook_runs.get(file, hook_process.Run()), False),
        )

    # --- Versions ---

    def published(self, version: t.FileView) -> None:
        """Check a new version, before it is added to the tracker's history."""
        tree, label = self._contents.in_version(version), f"@{version.version}"
        if not self._tracker.history and not any(map(version.includes, self._versions.values())):
            for lost in self._versions.values():
                self._has_unrelated_share = True
                self._trace.event(version.shared_by, "starts a lost share anew", f"without @{lost.version}")
                self._oracle.repeated({}, self._contents.in_version(lost))
        self._versions[version.version_id] = version
        kind = "publishes" if version.is_automatic else "publishes by hand"
        self._trace.event(
            version.shared_by, kind, f"{label}{' (busy)' if version.is_busy else ''}:", describe(tree)
        )
        if any(map(conflict_original_path, tree)):
            self._trace.counts["versions with conflicts"] += 1
        previous = self._contents.in_version(self._tracker.history[-1]) if self._tracker.history else {}
        if version.is_automatic:
            self._unconfirmed[version.version_id] = previous, tree
        else:
            self._oracle.reverted(previous, tree)
            included = filter(version.includes, self._versions.values())
            self._oracle.restored(version, tree, list(map(self._contents.in_version, included)))
        self._oracle.check_version(label, tree)
        # `read` must see where a local change of mode has moved before this version edits that file.
        for device in self._devices:
            if device.mode == "receive-only" and any(entry.executable for entry in device.edited_files):
                self.read(device)
            # A device that is offline may get the move and a later edit in one update, so `read` sees neither.
            if device.mode == "receive-only":
                device.edited_paths.update(
                    path
                    for path, entry in tree.items()
                    if path not in previous
                    and entry._replace(executable=not entry.executable) in device.edited_files
                )

    def tracker_restored(self) -> None:
        """Note the lost versions whose authors cannot know that they were accepted, and so publish their changes again."""
        listed = {version.version_id for version in self._tracker.history}
        self._lost.update(version_id for version_id in self._versions if version_id > max(listed, default=0))
        for version_id in sorted(self._unconfirmed.keys() - listed):
            label = f"@{self._versions[version_id].version}"
            self._trace.event("tracker", "loses an unconfirmed version", label)
            self._lost_unconfirmed.add(version_id)
            self._oracle.repeated(*self._unconfirmed.pop(version_id))

    def withdrawn(self, version: t.FileView | None, record: Withdrawal | None) -> None:
        """Note the removal of a version, a purge, or the repetition of either after a restore."""
        is_repeated = record is None or record.revision in self._withdrawals
        listed = [self._contents.in_version(other) for other in self._tracker.history]
        self._era_of_last_withdrawal = self._tracker.history[-1].era
        if version is not None:
            self._trace.event(
                "tracker", "withdraws again" if is_repeated else "withdraws", f"@{version.version}"
            )
            self._version_removed(version, listed, is_repeated=is_repeated)
        if record is None:
            return
        self._withdrawals.add(record.revision)
        edits = self._contents.recorded_in(self._tracker.group_key(GROUP), record)
        self.ever_recorded |= edits
        if version is None:
            self._trace.event("tracker", "purges again" if is_repeated else "purges", str(sorted(edits)))
        if record.is_enforced:
            # A purge takes content from the earlier versions. The removal of a version takes none from the others.
            spared = [] if is_repeated else listed[-1:] if version is None else listed
            if needed := edits.intersection(set().union(*map(edits_in, spared))):
                self._trace.fail("listed content withdrawn", f"#{min(needed)}")
            self._blocked |= edits
        else:
            edits = edits.difference(*map(edits_in, listed))
        self._oracle.withdrew_edits(edits)
        self._oracle.recorded |= edits

    def check_purge(self, path: str, before: list[t.FileView]) -> None:
        """Check that a purge which has reported no gap has covered every state that these versions had at a path."""
        listed = [version for version in self._tracker.history if version in before]
        states = {tree[path].edit for tree in map(self._contents.in_version, listed) if path in tree}
        later = [version for version in self._tracker.history if version.version_id >= before[-1].version_id]
        kept = set().union(*(edits_in(self._contents.in_version(version)) for version in later))
        if missed := states - kept - self._blocked - {DIRECTORY.edit, EMPTY}:
            self._trace.fail("incomplete purge", f"{path}#{min(missed)}")

    def _version_removed(self, version: t.FileView, listed: list[Tree], *, is_repeated: bool) -> None:
        self._withdrawn.add(version.version_id)
        tree, head = self._contents.in_version(version), self._tracker.history[-1]
        # The user has withdrawn only what the versions of that time lacked, and some of those are lost now.
        lost = [
            self._contents.in_version(self._versions[lost_id]) for lost_id in self._lost - self._withdrawn
        ]
        self._oracle.withdrew(tree, listed + lost if is_repeated else listed)
        if not head.includes(version):
            # Withdrawing a skipped version reverts its changes, in favor of the head and the other skipped versions.
            for other in self._tracker.history:
                if other is head or not head.includes(other):
                    self._oracle.reverted(tree, self._contents.in_version(other))
            # A device may also build on the version's own base, if it cannot get the head.
            earlier = [other for other in self._versions.values() if other.version_id < version.version_id]
            for base in list(filter(version.includes, earlier))[-1:]:
                self._oracle.repeated(tree, self._contents.in_version(base))

    def head_tree(self) -> Tree:
        return self._contents.in_version(self._tracker.history[-1])

    def can_restore(self, path: str) -> bool:
        """Whether nothing stands in the way of ending a question about a path, such as content that no device has."""
        history = self._tracker.history
        trees = [self._contents.in_version(version) for version in history]

        def is_served(entry: Entry) -> bool:
            # A device serves content only in the swarms of the listed versions that it has received.
            versions = [
                version for version, tree in zip(history, trees, strict=True) if entry.edit in edits_in(tree)
            ]
            return any(
                device.has_content(self._contents.hash_of(entry)) and any(map(device.offers, versions))
                for device in self._devices
            )

        # If several devices have changed the path, the question may be about any of its earlier states.
        earlier = {tree[path] for tree in trees if path in tree} - {DIRECTORY, trees[-1].get(path)}
        return all(map(is_served, earlier))

    def _newest_tree(self, devices: list[Device]) -> Tree:
        """Return the tree of the newest listed version whose manifest one of these devices has."""
        for version in reversed(self._tracker.history):
            if any(device.has_manifest(version) for device in devices):
                return self._contents.in_version(version)
        return {}

    # --- Devices ---

    def read(self, device: Device) -> Tree:
        """Return a device's files, after checking them."""
        tree = self._contents.on_disk(device.folder)
        if tree != self._last_read.get(device):
            self._last_read[device] = tree
            # A local change follows the group's move of its file.
            device.edited_paths.update(path for path, entry in tree.items() if entry in device.edited_files)
            # A local change of the mode outlasts the group's edit, and then follows a move too.
            if any(entry.executable for entry in device.edited_files):
                device.edited_files.update(
                    entry for path, entry in tree.items() if entry.executable and path in device.edited_paths
                )
            self._trace.note(device.name, "  has:", describe(tree))
            self._oracle.check_disk(device, tree)
        return tree

    def has_head(self, device: Device) -> bool:
        base, history = device.base(), self._tracker.history
        if base is None or not history or base.version_id != history[-1].version_id:
            return False
        return not self._differences(device, base)

    def _differences(self, device: Device, version: t.FileView) -> list[str]:
        """Return the paths at which a device should have a version's entry, but does not."""
        expected = self._contents.in_version(version)
        disk = self.read(device)
        paths = [
            path
            for path in _synced_differences([device], disk, expected)
            if path in disk or expected[path].edit not in self._blocked
        ]
        if device.mode == "receive-only":  # Such a folder keeps the files that its user has added.
            return [path for path in paths if path in expected or not _is_edited(device, path)]
        return paths

    def _run_hook(
        self, file: Path, mark: str, _command: str, variables: Mapping[str, str], folder: Path
    ) -> SimpleNamespace:
        device = next(device for device in self._devices if device.synced_path == folder)
        # After a rollback, two versions can have the same number.
        base = device.base()
        assert base is not None
        assert base.version == int(variables["TRIMARAN_EVENT_VERSION"])
        version = self._versions[base.version_id]
        previous = self._deployed.get(device, version)
        self._trace.event(device.name, "deploys", f"@{version.version}")
        is_partial = any(not _is_edited(device, path) for path in self._differences(device, version))
        if is_partial or version.is_busy or version.version_id < previous.version_id:
            self._trace.fail("bad deployment", f"@{version.version} on {device.name}")
        # A user who restores a version, or withdraws the deployed one, asks for a rollback.
        revert_stamp = version.lineage.revert_stamp
        is_reverted = revert_stamp and revert_stamp not in previous.lineage
        if version.includes(previous) or not (is_reverted or previous.version_id in self._withdrawn):
            self._oracle.check_deployment(device, self._contents.in_version(version))
        self._oracle.deployed(device, self._contents.in_version(version))
        self._deployed[device] = version
        self._hook_runs[file] = hook_process.Run(mark=mark, exit_code=0)
        return SimpleNamespace(wait=lambda: None)

    async def check_status(self, device: Device) -> None:
        """Check that a device that differs from the head, and has had time to notice, is not "up to date"."""
        head = device.known_head()
        differences = self._noticeable_differences(device, head) if head else []
        if head is None or not differences:
            return
        status = await device.status()
        if status and status.sync_state is SyncState.UP_TO_DATE and device.known_head() == head:
            for path in sorted(set(differences) & set(self._noticeable_differences(device, head))):
                self._trace.fail("false status", f"{device.name} differs from @{head.version} at {path}")

    def _noticeable_differences(self, device: Device, head: t.FileView) -> list[str]:
        """Return the differences from the head, except for edits that the daemon has had no time to notice."""
        differences = self._differences(device, head)
        seconds = _NOTICE_SECONDS if device.publishes else _NOTICE_SECONDS + 2 * TIMINGS.rescan_seconds
        if LOOP.now - device.edited_at < seconds:
            return [path for path in differences if not _is_edited(device, path)]
        return differences

    # --- Liveness ---

    async def expect_agreement(self, pair: list[Device]) -> None:
        """Wait until two devices agree on every path, except where they need content that neither has.

        Even there, each must receive the other's unpublished edits.
        """

        async def obstacle() -> str:
            one, other = map(self.read, pair)
            available = (
                self._served_edits(pair[0], one) | self._served_edits(pair[1], other) | {DIRECTORY.edit}
            )
            missing = [path for path, entry in self._newest_tree(pair).items() if entry.edit not in available]
            trees = map(self._contents.in_version, self._versions.values())
            unpublished = (available - {DIRECTORY.edit}).difference(*map(edits_in, trees))
            for path in _synced_differences(pair, one, other):
                if is_name_clash(pair[0], one, other, path) or is_name_clash(pair[1], other, one, path):
                    continue
                has_edit = any(tree.get(path, DIRECTORY).edit in unpublished for tree in (one, other))
                if has_edit or not any(overlap(path, excused) for excused in missing):
                    return f"{pair[0].name} and {pair[1].name} differ at {path}"
            return ""

        if not (problem := await self._wait(obstacle)):
            return
        if any(self._has_nothing_to_build_on(device, pair) for device in pair):
            # Publishing now would bring the withdrawn content back, so the device has to wait.
            self._trace.event("", "waits after a withdrawal", problem)
        elif any([await self._awaits_decision(device) for device in pair]):
            self._trace.event("", "waits for a decision", problem)
        elif not self._tracker.history and not any(device.base() for device in pair):
            self._trace.event("", "waits for a lost share", problem)
        else:
            self._trace.fail("no liveness", problem)

    def _withdrawn_edits(self) -> set[int]:
        withdrawn = [self._contents.in_version(self._versions[version_id]) for version_id in self._withdrawn]
        return set().union(*map(edits_in, withdrawn))

    def _served_edits(self, device: Device, disk: Tree) -> set[int]:
        """Return the edits on a device, except those that it no longer serves because of a withdrawal."""
        doubtful = self._withdrawn_edits()
        unserved = device.unserved_paths() if doubtful else []
        return edits_in(
            {
                path: entry
                for path, entry in disk.items()
                if entry.edit not in doubtful or path not in unserved
            }
        )

    def _has_nothing_to_build_on(self, device: Device, online: list[Device]) -> bool:
        """Whether a device's base may be withdrawn, and no online device has the manifest of its replacement."""
        base, listed = device.base(), {version.version_id for version in self._tracker.history}
        if base is None or base.version_id in listed:
            return False
        # A lost base may have the files of an older version that was withdrawn after the restore.
        is_lost_and_doubtful = any(
            base.era < self._era_of_last_withdrawal and version.includes(base)
            for version in self._tracker.history
        )
        # If a lost base has content of a withdrawn version, only the head shows whether that may be published again.
        if base.version_id in self._lost:
            content = edits_in(self._contents.in_version(base))
            is_lost_and_doubtful |= not self._withdrawn_edits().isdisjoint(content)
        if base.version_id > max(self._withdrawn, default=0) and not is_lost_and_doubtful:
            return False
        later = [version for version in self._tracker.history if version.version_id >= base.version_id]
        successors = [version for version in later if version.includes(base)] or later
        # The device's own manifest proves nothing, because any editor can list a withdrawn one again.
        return not any(
            other.has_manifest(version) and not (other is device and version.manifest_id == base.manifest_id)
            for other in online
            for version in successors
        )

    async def expect_convergence(self) -> None:
        """Wait until all devices have the head and say so, and then check the result."""
        if problem := await self._wait(self._obstacle_to_convergence):
            self._trace.fail("no convergence", problem)
        else:
            head = self._contents.in_version(self._tracker.history[-1])
            for device in self._devices:
                if await self._awaits_decision(device):
                    self._trace.event(device.name, "keeps a lost version")
                    self._oracle.blocked(device, self.read(device))
            disks = {device: self.read(device) for device in self._devices}
            self._oracle.check_final(head, disks, {device: self._set_aside_edits(device) for device in disks})

    def _set_aside_edits(self, device: Device) -> set[int]:
        if not (device.syncs_group and self._has_unrelated_share):
            return set()
        copies = device.folder.parent.glob(f"{device.folder.name}.conflict-*")
        return {edit for folder in copies for edit in edits_in(self._contents.on_disk(folder))}

    async def _obstacle_to_convergence(self) -> str:
        if not self._tracker.history:
            return "the share does not exist"
        head = self._tracker.history[-1]
        tree, disks = self._contents.in_version(head), {device: self.read(device) for device in self._devices}
        unblocked = [device for device in disks if not await self._awaits_decision(device)]
        if problem := await self._resolve_gone_content(head, disks, unblocked):
            return problem
        for device in unblocked:
            for path in self._differences(device, head):
                if is_name_clash(device, disks[device], tree, path):
                    continue
                if device.mode != "receive-only" or not _is_edited(device, path):
                    return f"{device.name} ({device.mode}) differs from the head at {path}"
        for device in unblocked:
            status, known = await device.status(), device.known_head()
            if status is None or known is None or known.version_id != head.version_id:
                return f"{device.name} has not heard of the head"
            is_kept_back = device.mode == "receive-only" and bool(device.edited_paths)
            has_private_files = not all(map(device.syncs, self.read(device)))
            may_be_blocked = is_kept_back or has_private_files
            if status.sync_state is not SyncState.UP_TO_DATE and not (
                may_be_blocked
                and status.sync_state in (SyncState.BLOCKED, SyncState.PARTIAL, SyncState.NEEDS_ANSWER)
            ):
                return f"{device.name} ({device.mode}) is {_summary(status)}"
        if head is not self._tracker.history[-1]:
            return "new versions keep appearing"
        return "the head has busy paths" if head.is_busy else ""

    async def _resolve_gone_content(
        self, head: t.FileView, disks: dict[Device, Tree], devices: list[Device]
    ) -> str:
        """If the head lists content that no device has, delete it as a user would, once every folder says that it is gone.

        Return what remains to be done. A false report ends no wait, because nobody acts on it.
        """
        tree = self._contents.in_version(head)
        present = set().union(*(self._served_edits(device, disk) for device, disk in disks.items()))
        gone = [
            path
            for path, entry in sorted(tree.items())
            if entry.edit not in present | self._blocked | {DIRECTORY.edit, EMPTY}
            if not any(device.has_content(self._contents.hash_of(entry)) for device in disks)
        ]
        if not gone:
            return ""
        for device in devices:
            if any(map(device.syncs, gone)) and not _reports_gone_content(await device.status()):
                return f"{device.name} ({device.mode}) does not say that {gone[0]} is gone"
        if head is self._tracker.history[-1]:
            self._oracle.check_gone(gone[0], tree[gone[0]])
            user = next(device for device in disks if device.publishes)
            self._trace.event(user.name, "deletes a file that is gone", gone[0])
            try:
                await user.call("client.rm", shared=f"{SHARE}/{gone[0]}")
            except TrimaranError as error:
                return f"{gone[0]} cannot be deleted: {error.message}"
        return f"{gone[0]} is gone"

    async def _awaits_decision(self, device: Device) -> bool:
        """Whether a device says that it keeps a lost version, in a case in which it must.

        A two-way folder does not republish a version whose withdrawal it has seen. A one-way folder is not rolled back
        to a share that has no history in common with its own, or from a version that no two-way folder has recorded.
        """
        base, history = device.base(), self._tracker.history
        if base is None or not history or history[-1].includes(base):
            return False
        is_unrecorded = not base.is_automatic or base.version_id in self._lost_unconfirmed
        has_no_successor = is_unrecorded or base.lineage.ranges[0][0] not in history[-1].lineage
        if not (base.version_id in self._withdrawn if device.publishes else has_no_successor):
            return False
        status = await device.status()
        return status is not None and "ahead" in (
            status.reason_code,
            *(share.code for share in status.skipped),
        )

    async def _wait(self, find_obstacle: Callable[[], Awaitable[str]]) -> str:
        """Wait until there is no obstacle. Return the one that remains after `PATIENCE_SECONDS`, or ""."""
        started_at = LOOP.now
        while obstacle := await find_obstacle():
            if LOOP.now - started_at > PATIENCE_SECONDS:
                for device in self._devices:
                    if status := await device.status():
                        self._trace.note(device.name, "  status:", _summary(status))
                break
            await asyncio.sleep(1 + (LOOP.now - started_at) / 5)
            for device in self._devices:
                await self.check_status(device)
                if self.answer_questions is not None:
                    await self.answer_questions(device)
        return obstacle


def _reports_gone_content(status: SyncFolder | None) -> bool:
    if status is None:
        return False
    return GONE in [share.code for share in status.skipped] + [path.code for path in status.conflicts]


def _is_edited(device: Device, path: str) -> bool:
    """Whether the device's user has changed a path, or a path of which it may be a conflict copy."""
    if (original := conflict_original_path(path)) is None:
        return any(overlap(path, edited) for edited in device.edited_paths)
    return any(overlap(original, conflict_original_path(edited) or edited) for edited in device.edited_paths)


def _synced_differences(devices: list[Device], one: Tree, other: Tree) -> list[str]:
    """Return where two trees differ, except at the paths that a device does not sync and at their parents."""
    unsynced = [path for path in one | other if not all(device.syncs(path) for device in devices)]
    return [
        path for path in differing_paths(one, other) if not any(is_within(inner, path) for inner in unsynced)
    ]


def _summary(status: SyncFolder) -> str:
    reasons = [status.reason, *(f"{skipped.code}: {skipped.reason}" for skipped in status.skipped)]
    return f"{status.sync_state.value} ({'; '.join(filter(None, reasons))})"
