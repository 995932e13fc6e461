"""The data that the stages of an update pass on to each other."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final

from cluster.api import types as t
from peer.download.download import Download
from peer.home.records import FolderConfig, GetRequest, PathIssue, Selection, WorkingCopy
from peer.manifest import FileEntry
from peer.paths import covering_path
from peer.storage.plan import Plan, Policy, TargetEntry
from peer.storage.rows import Row, TrashRow
from peer.sync.change_log import subject_of
from peer.sync.state.live_copy import LiveCopy
from peer.version_fates import may_reuse_files
from trimaran.formatting import format_names

# If more paths are outstanding, none are recorded, and the next plan covers the whole share.
OUTSTANDING_MAX: Final = 1_000


@dataclass
class UpdateResult:
    """What an update did, for the result of `get`."""

    download: Download
    trashed: list[TrashRow] = field(default_factory=list)
    unsafe_paths: list[str] = field(default_factory=list)
    outdated_files: int = 0  # Outside the selection.
    withdrawn_files: int = 0  # Inside it.
    is_own_copy: bool = False  # A file had the right content without having come from the group.


class OutdatedPlanError(Exception):
    """Local files have changed since planning, so the update must plan again."""


@dataclass
class Work:
    """A plan, with everything that is needed to download and apply it."""

    plan: Plan  # The steps that have not been applied yet.
    rows: dict[str, Row]  # The index rows from which the plan was made. Batches do not update them.
    needed: dict[int, bytes]  # The hashes of the files to stage, by their index in the manifest.
    trusted: set[bytes]  # Content that is in place already, and may be served.
    takes_all: bool  # Whether the selection leaves nothing out.
    wanted: dict[str, TargetEntry]  # The selected entries of the planned subtrees by path, until placed.
    checked_by: FolderConfig | None  # The folder whose check must pass before the plan is applied.
    issues: dict[str, PathIssue]  # Those of the plan, and those of the batches so far.
    has_unlisted_issues: bool = False  # There were too many issues to record them all.


@dataclass
class UpdateJob:
    """One run of an update. It has a `folder` if it is automatic, and a `request` if it is a `get`."""

    live: LiveCopy
    version: t.FileView
    policy: Policy
    selection: Selection
    folder: FolderConfig | None = None
    request: GetRequest | None = None

    def __post_init__(self) -> None:
        copy = self.live.copy
        self.is_two_way = self.folder is not None and self.folder.publishes
        self.was_resumed = bool(copy.staging)
        self.download: Download | None = None
        self.is_partial_get = self.request is not None and self.request.selection.has_patterns
        self.log_subject = self._describe()
        base = copy.base
        self.was_whole = base is not None and base.manifest_id == self.version.manifest_id and copy.is_whole
        self.outdated_plans = 0  # How many plans were dropped because local files had changed.
        self.followed: list[str] = []  # The new paths of the local changes that have followed a move.
        # The files that exceed the free space or the quota, or whose content is gone.
        self.left_out: dict[str, PathIssue] = {}
        self.gone_files: list[FileEntry] = []

    @property
    def copy(self) -> WorkingCopy:
        return self.live.copy

    def _describe(self) -> str:
        """Name the version for the log, with the authors of all changes since the base as far as they are known."""
        base, version = self.copy.base, self.version
        if base is None or version.version <= base.version + 1:
            origin = f"{'restored' if version.is_restore else 'published'} by {version.shared_by}"
        else:
            history = self.live.view.history(self.copy.share_id) or ()
            skipped = [listed for listed in history if base.version < listed.version < version.version]
            authors = format_names(sorted({listed.shared_by for listed in (*skipped, version)}))
            others = " and possibly others" if len(skipped) < version.version - base.version - 1 else ""
            origin = f"all changes since @{base.version}, by {authors}{others}"
        return subject_of(self.copy, f"@{version.version} ({origin})")

    def may_reuse_unlisted(self, path: str) -> bool:
        """Whether the version may reuse the local file at a path, although its own versions have left the history.

        Call this before the base advances.
        """
        copy = self.copy
        if copy.base is None:
            return False
        is_from_base = copy.outstanding is not None and not covering_path(path, copy.outstanding)
        return may_reuse_files(self.version, copy.base, is_two_way=self.is_two_way, is_from_base=is_from_base)

    @property
    def is_superseded_get(self) -> bool:
        """Whether the user has asked for the current version, and a newer one has been published since."""
        if self.request is None or self.request.is_pinned or (head := self.live.head) is None:
            return False
        return head.version_id > self.version.version_id

    @property
    def has_begun(self) -> bool:
        """Whether pieces have been requested, now or earlier."""
        return self.was_resumed or (self.download is not None and self.download.has_begun)

    def on_queued(self, download: Download) -> None:
        """Attach the new download to the working copy, and create `result`."""
        self.download = self.live.download = download
        self.result = UpdateResult(download)
        download.done_bytes = self.copy.done_bytes
        download.is_eager = self.policy is Policy.MERGE
        download.set_limit(self.copy.bytes_per_second_max)

    def selection_on_disk(self, work: Work) -> Selection:
        """Return the part of the version that the working copy has after the update."""
        return Selection() if work.takes_all or self.was_whole else self.selection

    def outstanding_paths(self, work: Work) -> frozenset[str] | None:
        """Return the paths that still differ from the version, or None if the next plan must cover all paths."""
        copy, plan = self.copy, work.plan
        steps = chain(plan.drops, plan.puts, plan.keeps)
        paths = chain((step.path for step in steps), plan.deleted_rows, work.issues)
        outstanding = list(islice(paths, OUTSTANDING_MAX + 1))
        # The list is valid only for the saved selection, which changes when the update finishes.
        is_known = (
            self.policy is Policy.MERGE
            and not work.has_unlisted_issues
            and (work.takes_all or copy.selection == self.selection)
        )
        return frozenset(outstanding) if is_known and len(outstanding) <= OUTSTANDING_MAX else None


def unplaced_content(work: Work) -> set[bytes]:
    """Return the hashes of the files that cannot be placed now, and that should stay staged if they are."""
    paths = (path for path, issue in work.issues.items() if issue.code in ("unwritable", "in-use"))
    return {item.content for item in map(work.wanted.get, paths) if item and item.is_file}


def unchanged_files(plan: Plan) -> Iterator[TargetEntry]:
    """Yield the wanted files that are in place already, except empty ones."""
    return (step.new for step in plan.keeps if step.new and step.new.size_bytes)
