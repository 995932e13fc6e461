"""Drives a peer's storage layer without a network, and injects crashes between its system calls."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final
from unittest import mock

from peer.bitfield import mask_indices
from peer.home.home import Home
from peer.home.records import GroupKey, Selection, StagingRecord, WorkingCopy
from peer.home.state_db import StateDatabase
from peer.paths import staging_name
from peer.storage.history import History
from peer.storage.index import Index
from peer.storage.plan import Plan, Policy, Selector, make_plan, pair_moves, target_entries
from peer.storage.rows import TrashRow
from peer.storage.staging import Staging
from peer.storage.store import Store
from peer.storage.trash import Trash, location
from peer.storage.updates.inspection import DiskInspector
from peer.storage.updates.recovery import recover
from peer.storage.updates.updater import Outcome, Updater
from peer.sync.follow_moves import origins_of_puts
from testkit.peers.manifests import Content, Shared, read_content
from trimaran.chunks import SMALL_BYTES_MAX
from trimaran.system.entries import Tree, remove_tree
from trimaran.system.posix import entries

CREW: Final = GroupKey("crew", 1)
LABEL: Final = "laptop-2001-09-09"  # The label of the receiver's conflict copies.
_CHANGING_CALLS: Final = (
    "mkdir rmdir rename link unlink symlink chmod fchmod fchown utime pwrite ftruncate fsync"
)


class Receiver:
    """Updates the working copy in `folder`/disk/boat to given versions, with the same steps as a real download.

    `get` runs a whole update. Tests that interfere in between call `plan`, `prepare`, `fetch` and `apply`
    themselves.
    """

    def __init__(self, folder: Path) -> None:
        self.target = folder / "disk/boat"
        self.target.parent.mkdir(parents=True)
        self.staging_path = self.target.with_name(staging_name("0" * 24))
        self.copy = WorkingCopy(
            id=1,
            user="ben",
            group=CREW,
            name="boat",
            path=str(self.target),
            staging=StagingRecord(self.staging_path.name),
        )
        self.database = StateDatabase(Path(":memory:"))
        self.database.put_copy(self.copy)
        self.store = Store(Home(folder), Index(self.database), {1: self.copy}, lambda *_: None)
        self.deleted: list[TrashRow] = []
        self.trash = Trash(self.store, self.deleted.extend)
        self.history = History(self.store, self.trash)
        self.staging: Staging | None = None
        self.fetched_bytes = 0
        self.now = 1e9
        self.is_atomic = False  # Whether updates switch in one rename, as in a mirror with a check.
        self._policy = Policy.MERGE  # The policy of the latest plan.

    def close(self) -> None:
        self.kill()
        self.database.close()

    def kill(self) -> None:
        """Simulate a crash: drop the in-memory staging state without syncing anything."""
        if self.staging is not None:
            self.staging.close()
            self.staging = None

    def plan(self, shared: Shared, policy: Policy) -> Plan:
        """Compare the working copy with a version, and return the steps that update the working copy."""
        copy, manifest, selector = self.copy, shared.manifest, Selector(Selection())
        self._policy = policy
        recover(copy, self.store)
        rows = self.store.index.rows(copy)
        with Tree(copy.parent) as tree:
            look = DiskInspector(tree, copy, rows, self.store, _ignore, reads_all=policy is not Policy.MERGE)
            wanted = target_entries(manifest, copy.top, selector)
            plan = make_plan(wanted, rows, look, policy, selector, conflict_label=LABEL)
        if not self.is_atomic:
            pair_moves(plan, rows)
        plan.origins = origins_of_puts(plan)
        return plan

    def prepare(self, shared: Shared, plan: Plan) -> Staging:
        """Open the staging directory, and fill it with the chunks that are available locally."""
        staging = self.staging = self.staging or Staging(self.staging_path, self.copy.group, self.store)
        self.store.add_staging(self.staging_path, self.copy.group)
        large = [chunks for chunks in shared.lists if chunks.size_bytes > SMALL_BYTES_MAX]
        self.store.index.chunks.put_chunk_lists(self.copy.group, large)
        needed = [item.number for item in plan.new_files.values()]
        staging.want(shared.manifest, needed, _ignore)
        staging.reserve()
        staging.reuse(_ignore, {})
        staging.delete_except(item.content for item in plan.new_files.values())
        return staging

    def fetch(self, shared: Shared, pieces: list[int] | None = None) -> None:
        """Receive these pieces, or all that are missing."""
        assert self.staging is not None
        for index in mask_indices(self.staging.missing_pieces()[0]) if pieces is None else pieces:
            self.fetched_bytes += self.staging.receive(index, [(0, shared.joined)])[0]

    def apply(self, plan: Plan) -> Outcome:
        rows = self.store.index.rows(self.copy)
        updater = Updater(self.copy, rows, self.store, self.staging, self.now, self._policy, umask=0o022)
        outcome = updater.apply_plan(plan, lambda _: True, is_atomic=self.is_atomic)
        self.store.index.apply_row_changes(self.copy, outcome.rows)
        return outcome

    def get(self, content: Content, policy: Policy = Policy.MERGE) -> Outcome:
        """Update the working copy to `content`. Plans again, up to three times, if the plan becomes outdated."""
        shared = Shared(content)
        for _ in range(3):
            plan = self.plan(shared, policy)
            self.prepare(shared, plan)
            self.fetch(shared)
            outcome = self.apply(plan)
            if not outcome.is_outdated:
                self.kill()
                remove_tree(self.staging_path)
                return outcome
        raise AssertionError(f"the update did not converge: {outcome.issues}")

    def content(self) -> dict[str, bytes | str | None]:
        return read_content(self.target)

    def trashed(self) -> list[bytes | str | None]:
        """Return the contents of all files and symlinks in the trash, including those inside trashed directories."""
        return [data for row in self.trash.rows() for data in read_content(location(row)).values()]


def _ignore(size_bytes: int) -> None:
    pass


class Killed(BaseException):
    """Simulates the death of the process at the point where it is raised."""


@contextmanager
def before_each_call(hook: Callable[[int], object]) -> Iterator[None]:
    """Call `hook` before every call that changes a file or the database, passing the number of such calls so far.

    Once the hook raises `Killed`, every later call raises it too, because a killed process cannot clean up.
    """
    count, is_inside, is_killed = 0, False, False

    def hooked(call: Callable[..., Any]) -> Callable[..., Any]:
        def run(*arguments: Any, **options: Any) -> Any:
            nonlocal count, is_inside, is_killed
            if is_killed:
                raise Killed
            if not is_inside:
                count, is_inside = count + 1, True
                try:
                    hook(count - 1)
                except Killed:
                    is_killed = True
                    raise
                finally:
                    is_inside = False
            return call(*arguments, **options)

        return run

    calls: list[tuple[object, str]] = [(os, name) for name in _CHANGING_CALLS.split()]
    with ExitStack() as patches:
        for owner, name in (*calls, (entries, "_rename"), (StateDatabase, "transaction")):
            patches.enter_context(mock.patch.object(owner, name, hooked(getattr(owner, name))))
        yield


def kill_at(number: int) -> Callable[[int], None]:
    """Return a hook for `before_each_call` that simulates a crash before the call with this zero-based number."""

    def hook(count: int) -> None:
        if count == number:
            raise Killed

    return hook
