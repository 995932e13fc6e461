"""A model of one device: its disk, its database, and a daemon that runs the steps of the real planner.

Each step is a generator that mirrors its counterpart in `peer.sync.steps`. It yields wherever the real step awaits
something or makes a system call. At those points other devices run, the user edits, and the daemon may crash.
"""

from __future__ import annotations

import copy as copying
import math
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from itertools import count
from typing import TYPE_CHECKING, Final, TypeAlias

from cluster.api import types as t
from peer.home.records import FolderConfig, GroupKey, PendingPublish, Selection, WorkingCopy
from peer.manifest import Manifest
from peer.paths import conflict_copy_path, conflict_label, covering_path, outermost_paths, with_ancestors
from peer.storage import plan as planning
from peer.storage.index import FOLDER, ContentScope, Row
from peer.storage.plan import (
    FOLDER_ROW,
    OTHER,
    DiskEntry,
    LocalChanges,
    Plan,
    Policy,
    Selector,
    TargetEntry,
    has_same_content,
)
from peer.sync.changes import LocalState, Observation
from peer.sync.planning import merge, planner
from peer.sync.planning import situation as s
from peer.tracker.group_view import GroupView
from trimaran.reports import SyncMode, SyncState

from .disk import DIRECTORY, TOP, Disk, Entry
from .trackers import Request

if TYPE_CHECKING:
    from .world import World

GROUP: Final = GroupKey("crew", 1)
SETTLE_SECONDS: Final = 2.0
BUSY_TIMEOUT_SECONDS: Final = 15.0
RETRY_SECONDS: Final = 2.0
PLANS_MAX: Final = 4

Running: TypeAlias = Iterator[None]


class StepError(Exception):
    """A step has failed. The argument is the code of its status."""


@cache
def caching_selector(selection: Selection) -> Selector:
    """Return a selector that remembers its answers, because all runs use the same few paths."""
    selector = Selector(selection)
    selector.selects = cache(selector.selects)  # type: ignore[method-assign]
    return selector


class Device:
    def __init__(self, world: World, name: str, mode: SyncMode, exclude: tuple[str, ...] = ()) -> None:
        self.world = world
        self.name = name
        command = "deploy" if mode == "mirror" else ""
        self.folder = FolderConfig(
            group=GROUP, path=f"/{TOP}", name=TOP, mode=mode, exclude=exclude, command=command
        )
        self.selector = caching_selector(self.folder.selection)
        self._conflict_label = conflict_label(name, 1e9)
        self.is_online = True
        self.is_disk_full = False

        # These survive a crash.
        self.disk = Disk({TOP: DIRECTORY} if self.folder.publishes else {})
        self.rows: dict[str, Row] = {}
        self.journal: dict[str, Row | None] = {}
        self.held: list[t.FileView] = []  # The versions whose manifests are here.
        self.stored: set[bytes] = set()  # The content in the trash, in snapshots and in the staging folder.
        self._saved_copy = WorkingCopy(id=1, user=name, group=GROUP, name=TOP, path=f"/{TOP}")
        # The disk and the rows at the last scan, and its result. Most scans find both unchanged.
        self._last_scan: tuple[dict[str, Entry], dict[str, Row], Observation] = ({}, {}, Observation())
        self.restart()

    def restart(self) -> None:
        """Crash, and start again from the saved state."""
        self.copy = copying.copy(self._saved_copy)
        self.view = GroupView(GROUP)
        self.local = LocalState()
        self.is_scanned = False  # Whether the last scan has seen all of the user's changes.
        self._failures: dict[type, s.Failure] = {}
        self._has_tried_adoption = False
        self._step: s.Step | None = None
        self._running: Running | None = None

    # --- Observing ---

    def refresh_view(self, *, loads_history: bool = True) -> None:
        trackers = self.world.trackers
        if not self.is_online:
            return
        if trackers.pruned:
            self.held = [version for version in self.held if version not in trackers.pruned]
        self.view = GroupView(GROUP)
        self.view.replace_all(trackers.history[-1:], trackers.revision)
        self.view.era, self.view.is_listed = trackers.era, True
        if loads_history and trackers.head is not None:
            self.view.histories[trackers.head.file_id] = list(trackers.history)

    def scan(self) -> None:
        """Compare the disk with the rows, unless an update holds the working copy's lock."""
        if self.journal and self._running is not None:
            return
        disk, rows, found = self._last_scan
        if disk != self.disk or rows != self.rows:
            found = self._observe()
            self._last_scan = (dict(self.disk), dict(self.rows), found)
        if self.folder.publishes:
            self.local.record(found, self.world.now, SETTLE_SECONDS, BUSY_TIMEOUT_SECONDS)
        else:
            self.local.record(found, self.world.now, 0.0, math.inf)
        self.is_scanned = True

    def _observe(self) -> Observation:
        found = Observation()
        for path in sorted(self.disk.keys() | self.rows.keys()):
            entry, row = self.disk.get(path), self.rows.get(path)
            change = entry and entry.as_row()
            if has_same_content(change, row) or not self.takes(path):
                continue
            if row is None and self.has_excluded_entries(path):
                continue
            if self.folder.publishes:
                found.changes[path] = change
            elif row is not None or (self.rows and self.folder.mode == "mirror"):
                found.changes[path] = None
        return found

    def takes(self, path: str) -> bool:
        return path == TOP or self.selector.selects(path)

    def has_excluded_entries(self, path: str) -> bool:
        """Whether an excluded path is at or below `path`. Such an untracked path is neither published nor removed."""
        return path != TOP and bool(self.folder.exclude) and not all(map(self.takes, self.disk.subtree(path)))

    def has_content(self, content: bytes) -> bool:
        """Whether this device can serve a file: it is stored, or is still at the path of its row."""
        return content in self.stored or any(
            row.content == content and self.disk.get(path, DIRECTORY).content == content
            for path, row in self.rows.items()
        )

    def situation(self) -> s.Situation:
        return s.Situation(
            copy=self.copy,
            folder=self.folder,
            view=self.view,
            disk=self.local.disk,
            held=[version for version in self.held if version.file_id == self.copy.share_id],
            failures=self._failures,
            now=self.world.now,
            has_tried_adoption=self._has_tried_adoption,
        )

    def status(self) -> s.Status:
        return planner.compute_sync_status(self.situation(), self._step)

    def can_fetch_manifest(self, version: t.FileView) -> bool:
        return any(held.manifest_id == version.manifest_id for peer in self.peers() for held in peer.held)

    def collect(self, contents: set[bytes]) -> bool:
        """Store the files of a version, as `restore` does. Return False if some content is unavailable."""
        if not all(any(peer.has_content(content) for peer in self.peers()) for content in contents):
            return False
        self.stored |= contents
        return True

    # --- The reconciler ---

    def advance(self) -> bool:
        """Run until the next point of interruption. Return False if there is nothing to do."""
        if self._running is None:
            situation = self.situation()
            step = planner.next_step(situation)
            if isinstance(step, s.Status):
                return False
            self.world.log(self, "starts", step)
            self._step, self._running = step, self._run(step, situation)
        assert self._step is not None
        try:
            next(self._running)
        except StopIteration:
            self._failures.pop(type(self._step), None)
            if planner.next_step(self.situation()) == self._step:
                self._back_off(self._step, None)
            self._step = self._running = None
        except StepError as error:
            self.world.log(self, "fails:", error)
            self._back_off(self._step, s.Status(SyncState.WAITING, str(error)))
            self._step = self._running = None
        return True

    def _back_off(self, step: s.Step, status: s.Status | None) -> None:
        self._failures[type(step)] = s.Failure(step, status, self.world.now + RETRY_SECONDS)

    def _run(self, step: s.Step, situation: s.Situation) -> Running:
        self.world.counts[type(step).__name__] += 1
        match step:
            case s.Update():
                assert situation.head is not None
                yield from self._update(situation.head, step.policy)
            case s.Publish():
                yield from self._publish(situation.head, situation.history)
            case s.Resend():
                yield from self._resend()
            case s.Confirm():
                self._confirm(step.version)
            case s.Record():
                self.copy.era, self.copy.is_removed = step.era, step.is_removed
                self._save()
            case s.Adopt():
                yield from self._adopt(situation)
            case s.Rebase():
                yield from self._rebase(situation)
            case s.Rebind():
                self._rebind(step.share_id)
            case s.RunHook():
                self.world.check_hook(self)
                yield
                self.copy.hook_mark = step.mark
                self._save()
            case _:
                raise AssertionError(f"the simulation has no model of {step}")

    # --- The database and the network ---

    def _require_space(self) -> None:
        if self.is_disk_full:
            raise StepError("no-space")

    def _save(self) -> None:
        self._require_space()
        self._saved_copy = copying.copy(self.copy)

    def _commit(self, updates: Mapping[str, Row | None], **fields: object) -> None:
        """Save row updates and fields of the working copy, and clear the journal, in one transaction."""
        self._require_space()
        for name, value in fields.items():
            setattr(self.copy, name, value)
        self._save()
        self.journal = {}
        for path, row in updates.items():
            if row is None:
                self.rows.pop(path, None)
            else:
                self.rows[path] = row

    def _recover(self) -> None:
        """Give the paths of an interrupted update the rows that match the disk."""
        recovered: dict[str, Row | None] = {}
        for path, row in self.journal.items():
            if path not in self.disk:
                recovered[path] = None
            elif self.disk[path].as_row() == row:
                recovered[path] = row
                while path := path.rpartition("/")[0]:
                    recovered[path] = FOLDER_ROW
        if self.journal:
            self._commit(recovered)

    def peers(self) -> list[Device]:
        """Return the devices that this one can download from, including itself."""
        return [peer for peer in self.world.devices if peer is self or (self.is_online and peer.is_online)]

    def _fetch_manifest(self, version: t.FileView) -> Manifest:
        if not self.can_fetch_manifest(version):
            raise StepError("no-peers")
        self._hold(version)
        return self.world.manifests[version.manifest_id]

    def _hold(self, version: t.FileView) -> None:
        self._require_space()
        if version not in self.held:
            self.held.append(version)

    def _tree(self, manifest_id: str) -> merge.Tree:
        return self.world.tree(manifest_id) if manifest_id else {}

    def _rows_around(self, subtrees: set[str]) -> dict[str, Row]:
        ancestors = with_ancestors([TOP, *subtrees])
        return {
            path: row for path, row in self.rows.items() if path in ancestors or covering_path(path, subtrees)
        }

    # --- Downloading ---

    def _update(self, version: t.FileView, policy: Policy) -> Running:
        copy = self.copy
        manifest, selection = self._fetch_manifest(version), self.folder.selection
        wanted, subtrees = self.world.tree(manifest.id, selection), None
        has_rows_of_base = copy.is_complete and copy.selection in (selection, Selection())
        if policy is Policy.MERGE and has_rows_of_base and copy.base is not None and not selection.only:
            changed = manifest.changed_paths(self.world.manifests[copy.base.manifest_id])
            unserved = {path for path, row in self.rows.items() if row.scope is not ContentScope.GROUP}
            subtrees = outermost_paths({f"{TOP}/{path}" for path in changed} | unserved)
        for _ in range(PLANS_MAX):
            yield
            self._recover()
            unwanted = self.disk.keys() - wanted.keys() if policy is Policy.MIRROR else ()
            added = [path for path in sorted(unwanted, reverse=True) if not self.has_excluded_entries(path)]
            plan = planning.make_plan(
                wanted,
                self.rows,
                self._look,
                policy,
                self.selector,
                local=LocalChanges(added),
                conflict_label=self._conflict_label,
            )
            if subtrees is not None:  # The daemon plans only these subtrees, which must give the same plan.
                part = planning.target_entries(manifest, TOP, self.selector, subtrees)
                rows, label = self._rows_around(subtrees), self._conflict_label
                assert plan == planning.make_plan(
                    part, rows, self._look, policy, self.selector, conflict_label=label
                )
            if self.folder.publishes and copy.base != version and self.rows:
                copy.base, copy.is_complete = version, False
            if any(step.is_conflict for step in plan.puts):
                copy.lost_base = None
            self._save()
            yield
            puts = [step for step in plan.puts if step.new and self._stage(step.new)]
            has_all = len(puts) == len(plan.puts)
            if not has_all and not any(step.new and step.new.is_file for step in puts):
                raise StepError("no-peers")
            copy.is_complete = False
            updates: dict[str, Row | None] = dict.fromkeys(plan.deleted_rows)
            blocked: list[str] = []
            yield from self._apply(plan, plan.drops if has_all else [], puts, updates, blocked)
            copy.base = version
            self._commit(updates)
            if has_all and not blocked:
                yield
                self.scan()
                copy.is_complete, copy.selection = True, self.folder.selection
                self._save()
                return
        raise StepError("unwritable")

    def _look(self, path: str, wanted: TargetEntry | None) -> DiskEntry | None:
        entry, row = self.disk.get(path), self.rows.get(path)
        if entry is None:
            return None
        is_known = entry.content in (FOLDER, wanted and wanted.content, row and row.content)
        return DiskEntry(entry.content if is_known else OTHER, entry.signature)

    def _stage(self, new: TargetEntry) -> bool:
        """Download a file into the staging folder. Return whether it is there."""
        if not new.is_file:
            return True
        self._require_space()
        if self.world.is_unlucky() or not any(peer.has_content(new.content) for peer in self.peers()):
            return False
        self.stored.add(new.content)
        return True

    def _apply(
        self,
        plan: Plan,
        drops: list[planning.Step],
        puts: list[planning.Step],
        updates: dict[str, Row | None],
        blocked: list[str],
    ) -> Running:
        """Execute a plan like `Updater`. Fills in the row updates, and the paths that have changed since planning."""
        disk = self.disk
        journal: dict[str, Row | None] = {step.path: None for step in (*drops, *puts) if step.old}
        journal |= {step.path: _entry_of(step.new).as_row() for step in puts if step.new and step.new.is_file}
        if journal:
            self._save()
            self.journal = journal
        for step in plan.keeps:
            assert step.new is not None
            if step.path in disk and step.new.is_file and self._takes_bit(step.path, step.new):
                disk[step.path] = disk[step.path]._replace(
                    executable=step.new.executable and disk[step.path] != DIRECTORY
                )
            updates[step.path] = _entry_of(step.new).as_row()
        for step in drops:
            yield
            is_empty = disk.subtree(step.path) == [step.path]
            if is_empty and self._is_as_planned(step):
                self.stored.add(disk.pop(step.path).content)
            updates[step.path] = None
        taken = self.rows.keys() | {step.path for step in plan.puts}
        for step in puts:
            yield
            if step.is_conflict and step.path in disk:
                candidates = (
                    conflict_copy_path(step.path, plan.conflict_label, number) for number in count(1)
                )
                free_path = next(path for path in candidates if path not in taken and path not in disk)
                self.world.make_conflict_copy(self, step, free_path)
                updates[step.path] = None
                yield
            if self._put(step):
                updates[step.path] = _entry_of(step.new).as_row()
            else:
                blocked.append(step.path)
        yield

    def _put(self, step: planning.Step) -> bool:
        """Move a new entry into place. Return False if something unexpected is in the way."""
        assert step.new is not None
        disk, entry, old = self.disk, _entry_of(step.new), self.disk.get(step.path)
        if not disk.make_parents(step.path):
            return False
        if step.old is not None and not step.is_conflict:
            if old is None or not self._is_as_planned(step):
                return False
            if (
                entry != DIRECTORY
                and old.executable != entry.executable
                and not self._takes_bit(step.path, step.new)
            ):
                entry = self.world.restamp(entry._replace(executable=old.executable))
            for path in disk.subtree(step.path):
                self.stored.add(disk.pop(path).content)
        elif old is not None:
            return old == entry == DIRECTORY
        disk[step.path] = entry
        return True

    def _is_as_planned(self, step: planning.Step) -> bool:
        assert step.old is not None
        return step.old.content == OTHER or self.disk[step.path].signature == step.old.signature

    def _takes_bit(self, path: str, new: TargetEntry) -> bool:
        row = self.rows.get(path)
        return self.folder.mode == "mirror" or row is None or row.executable != new.executable

    # --- Publishing ---

    def _publish(self, head: t.FileView | None, history: Sequence[t.FileView] | None) -> Running:
        copy, local = self.copy, self.local
        self._recover()
        self.scan()
        settled = {path: local.observation.changes[path] for path in sorted(local.disk.changes)}
        yield
        # The hasher leaves out the files that have changed since the scan.
        changes = {
            path: change if isinstance(change, Row) else None
            for path, change in settled.items()
            if change in (None, FOLDER_ROW) or change == self.disk.get(path, DIRECTORY).as_row()
        }
        # Large files get no snapshot, so their content is gone once the user overwrites them.
        self.stored.update(row.content for row in changes.values() if row and not self.world.is_unlucky())
        parent = self._fetch_manifest(head) if head is not None else None
        before = self._tree(parent.id if parent else "")
        after, updates = merge.apply_changes(before, self.rows, changes)
        now_ms = int(self.world.now * 1000)
        own = {
            path.partition("/")[2]: now_ms - int(seconds * 1000)
            for path, seconds in local.busy_seconds(self.world.now).items()
        }
        busy = merge.next_busy(
            parent.busy if parent else (), own, self.name, now_ms, int(BUSY_TIMEOUT_SECONDS * 1000)
        )
        has_settled = parent is not None and bool(parent.busy) and not busy
        if merge.leaves_gaps(after, updates):
            copy.is_complete = False
        if after == before and not has_settled:
            if updates:
                self._commit(updates)
        else:
            manifest = merge.manifest_from_tree("folder", after, busy)
            if (
                parent is not None
            ):  # The daemon looks only at the changed subtrees, which must give the same result.
                subtrees = outermost_paths(changes)
                part = planning.target_entries(parent, TOP, caching_selector(Selection()), subtrees)
                new_part, part_updates = merge.apply_changes(part, self._rows_around(subtrees), changes)
                assert (merge.next_manifest(parent, part, new_part, busy).id, part_updates) == (
                    manifest.id,
                    updates,
                )
            self.world.manifests[manifest.id] = manifest
            self._require_space()
            is_partial = bool(local.observation.changes.keys() - updates.keys())
            lost = copy.lost_base
            is_first = lost is not None and planner.is_left_behind(history or (), lost)
            copy.pending = PendingPublish(
                parent_id=head.version_id if head else 0,
                manifest_id=manifest.id,
                parent_manifest_id=parent.id if parent else "",
                recovered=lost if is_first and not is_partial else None,
            )
            self._save()
            yield
            version = self._send(copy.pending)
            yield
            if version is None:
                self._clear_pending()
                return
            self._record_version(version, updates, is_whole=head is None)
        yield
        local.restart_timeouts(updates.keys(), self.world.now)
        self.scan()

    def replace_head(self) -> None:
        """Publish the whole disk by hand, as `share --replace --force` does."""
        trackers = self.world.trackers
        assert trackers.head is not None
        tree, rows = merge.apply_changes({}, {}, {path: entry.as_row() for path, entry in self.disk.items()})
        manifest = merge.manifest_from_tree("folder", tree)
        self.world.manifests[manifest.id] = manifest
        version = trackers.publish(Request(self.name, manifest, trackers.head.version_id, is_automatic=False))
        assert version is not None
        self._record_version(version, dict.fromkeys(self.rows) | rows, is_whole=True)

    def _send(self, pending: PendingPublish) -> t.FileView | None:
        """Send a version, and return None if it is rejected. Raises StepError if the outcome is unknown."""
        world = self.world
        request = Request(
            self.name, world.manifests[pending.manifest_id], pending.parent_id, pending.recovered
        )
        # A restore revokes all tokens, and a device lists the group again before it uses a new token.
        if not self.is_online or self.view.era != world.trackers.era:
            raise StepError("cluster-unavailable")
        head = self.situation().head
        if pending.parent_manifest_id and (head is None or not planner.is_parent(head, pending)):
            return None
        if world.is_unlucky():
            world.delayed.append(request)
            raise StepError("cluster-unavailable")
        version = world.trackers.publish(request)
        world.log(self, "publishes", version and (version.version, version.version_id))
        if world.is_unlucky():
            world.counts["lost responses"] += 1
            raise StepError("cluster-unavailable")
        self.refresh_view()
        return version

    def _resend(self) -> Running:
        assert self.copy.pending is not None
        self._send(self.copy.pending)
        yield

    def _clear_pending(self) -> None:
        self.copy.pending = None
        self._save()

    def _confirm(self, version: t.FileView | None) -> None:
        pending = self.copy.pending
        assert pending is not None
        if version is None:
            self._clear_pending()
            return
        old = self._tree(pending.parent_manifest_id) or None
        updates = merge.rebase(self.rows, old, self._tree(pending.manifest_id), ContentScope.GROUP)
        self._record_version(version, updates, is_whole=old is None)
        self.scan()

    def _record_version(self, version: t.FileView, updates: merge.RowUpdates, *, is_whole: bool) -> None:
        self._hold(version)
        whole = {"is_complete": True, "selection": Selection()} if is_whole else {}
        self._commit(updates, base=version, pending=None, share_id=version.file_id, era=version.era, **whole)

    # --- Changing the share or the base ---

    def _adopt(self, situation: s.Situation) -> Running:
        """Take a listed version as the base if the disk is equal to it."""
        yield
        files = {path: entry.as_row() for path, entry in self.disk.items() if self.takes(path)}
        for version in reversed((situation.history or ())[: None if self.folder.publishes else -1]):
            tree = self._tree(version.manifest_id)
            is_equal = tree.keys() == files.keys() and all(
                has_same_content(files[path], tree[path]) for path in tree
            )
            if is_equal and any(item.is_file for item in tree.values()) and not version.is_busy:
                self._hold(version)
                self._commit(files, base=version, is_complete=True)
                self.scan()
                break
        self._has_tried_adoption = True

    def _rebase(self, situation: s.Situation) -> Running:
        self._recover()
        copy, base, head = self.copy, self.copy.base, situation.head
        ancestor = planner.merge_base(situation) if head is not None else None
        may_be_gone = ancestor and ancestor.era != self.view.era and not self.can_fetch_manifest(ancestor)
        if may_be_gone and head is not None and self.can_fetch_manifest(head):
            ancestor = None
        old: merge.Tree | None = None
        new: merge.Tree = {}
        if base is not None and ancestor is not None:
            old, new = self._tree(base.manifest_id), self._tree(self._fetch_manifest(ancestor).id)
        yield
        if base is not None and (ancestor is None or planner.is_left_behind(situation.history or (), base)):
            is_recreated = head is None and not base.last_skip_id
            copy.lost_base = base if copy.is_whole and (ancestor is not None or is_recreated) else None
        self._has_tried_adoption = True
        self.world.note_rebase(self)
        self._commit(
            merge.rebase(self.rows, old, new, ContentScope.LOCAL),
            base=ancestor,
            is_complete=copy.is_complete and ancestor is not None,
            share_id=copy.share_id if head is not None else 0,
        )
        self.scan()

    def _rebind(self, share_id: int) -> None:
        copy, base, head = self.copy, self.copy.base, self.view.shares[share_id]
        is_same = base is not None and (base.manifest_id, base.shared_by) == (
            head.manifest_id,
            head.shared_by,
        )
        self._require_space()
        copy.share_id, copy.era, copy.is_removed = share_id, self.view.era, False
        copy.lost_base, self._has_tried_adoption = None, False
        if is_same:
            self._hold(head)
            copy.base = head
        else:
            copy.base, copy.is_complete, copy.selection = None, False, Selection()
        self._save()


def _entry_of(item: TargetEntry | None) -> Entry:
    assert item is not None
    return Entry(item.content, item.executable, item.mtime_ns) if item.is_file else DIRECTORY
