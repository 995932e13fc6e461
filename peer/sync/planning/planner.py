"""The planner: a pure function from a working copy's situation to its next step, or else its status.

The planner sees states, never events, so a device that was offline decides like one that saw every change.
Decisions about single paths are made by the three-way merge, within a step.

The rules are a sequence of questions. Each may assume that the earlier ones needed no step:

1. Is the record true? A publish with an unknown outcome is resolved, and a changed listing is saved. Only a download
   that continues without the trackers comes before that.
2. Has the user asked for something? A request overrides everything below, and so does a pause.
3. Which share does the working copy belong to? Outside a synced folder, nothing but a status follows.
4. Do both sides exist, under one name (`_sync`)? The disk is unscanned, away, deleted or present. The share is listed,
   or else it is new, lost or deleted (`_without_share`).
5. Which version should be the base (`_converge`)? Without a base, any will do, and `Adopt` looks for the closest.
   Otherwise lineages are sets, so each other version is included in the base and has nothing new, includes the base
   and can replace it, or has diverged from it. Only a two-way folder merges in the last case, and the others wait.
6. What differs (`_exchange`)? The rows lie between the disk and that version, so there are only two differences.
   `Publish` removes the one between the disk and the rows, and `Update` the one between the rows and the version.

Only `_idle_status` returns "up to date", and it checks both differences again. A missing rule therefore shows as a status,
and not as a silent divergence.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping
from itertools import takewhile
from typing import Final, TypeAlias

from cluster.api import types as t
from peer.home.records import FolderConfig, GetRequest, PathIssue, PendingPublish, ShareRequest, WorkingCopy
from peer.paths import covering_path, path_in_share
from peer.storage.plan import Policy
from peer.sync.planning.modes import why_mode_is_unsupported
from peer.sync.planning.situation import (
    Adopt,
    Confirm,
    Discard,
    Get,
    MergeVersions,
    Move,
    Presence,
    Publish,
    Rebind,
    Record,
    Recreate,
    Resend,
    RunHook,
    SetAside,
    Share,
    Situation,
    Status,
    Step,
    Update,
)
from peer.tracker.group_view import position_of
from state_machine.schema.names import is_key_user
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.reports import SyncState

# The steps that apply, most urgent first. `next_step` takes the first step that is not backing off, so the
# code after a `yield` runs only if that step is backing off. A `Status` ends the search, so it also suppresses
# every later step. Unless it is waiting or syncing, it even cancels a running download and discards its staged files
# (`PAUSED` keeps them). To hold back one kind of step, do not yield it, and give the reason in `_idle_status`.
Candidates: TypeAlias = Iterator[Step | Status]

UP_TO_DATE: Final = Status(SyncState.UP_TO_DATE)
SYNCING: Final = Status(SyncState.SYNCING)
STARTING: Final = Status(SyncState.WAITING, "starting", "waiting for the trackers")
PAUSED: Final = Status(SyncState.BLOCKED, "paused", "the download is paused")
FOLDER_PAUSED: Final = Status(SyncState.PAUSED, "folder-paused")
SYNCED_ELSEWHERE: Final = Status(
    SyncState.SKIPPED, "synced-elsewhere", "this device has it in another folder"
)
REMOVED: Final = Status(SyncState.SKIPPED, "removed", "the share was deleted from the group")


def next_step(situation: Situation) -> Step | Status:
    """Return the most urgent step that is not backing off, or else the working copy's status.

    If steps were passed over because they failed, that is the status of the last such failure.
    """
    failed: Status | None = None
    for candidate in _candidates(situation):
        if isinstance(candidate, Status):
            return failed or candidate
        failure = situation.failures.get(type(candidate))
        if failure is None or failure.step != candidate or failure.retry_at <= situation.now:
            return candidate
        failed = failure.status or failed
    return failed or SYNCING


def compute_sync_status(situation: Situation, running: Step | None) -> Status:
    """Return the sync status of a working copy, given the step that it is running."""
    step = running or next_step(situation)
    if isinstance(step, Status):
        return step
    failure = situation.failures.get(type(step))
    # A retry has fixed nothing yet, but its earlier failure says nothing about a newer version.
    if failure and failure.step == step and not _is_superseded(situation, step):
        return failure.status or SYNCING
    return SYNCING


def _is_superseded(situation: Situation, step: Step) -> bool:
    """Whether a step concerns a version that is no longer the head."""
    head = situation.head
    if head is None:
        return False
    if isinstance(step, RunHook):
        return not has_version(situation.copy, head)
    if isinstance(step, Publish):
        return step.parent_id != head.version_id
    return isinstance(step, Update) and step.version_id != (_target(situation) or head).version_id


def missing_versions(situation: Situation) -> list[t.FileView]:
    """Return the listed versions whose manifests should be fetched, newest first.

    A two-way folder needs those that neither the base nor a held version includes, and the base's `_replacement`. A
    share that has only one version leaves no choice, so its first update fetches the manifest.
    """
    copy, folder, head = situation.copy, situation.folder, situation.head
    if head is None or copy.is_pinned:
        return []
    if folder is None or folder.mode != "two-way":
        # Peers exchange content within the swarm of one version. An author who receives nothing must therefore
        # hold the head, in case the two-way folders have merged its version before downloading the files.
        is_author = copy.base is not None and copy.base.shared_by == situation.user
        is_synced = any(version.is_automatic for version in situation.history or [head])
        is_needed = is_author and is_synced and not (folder and folder.receives)
        return [head] if is_needed and position_of(head) not in situation.held else []
    if not (copy.base or head.parent_id) or _why_skipped(situation, folder, head):
        return []
    known = [copy.base] if copy.base else []
    missing: list[t.FileView] = []
    replacement = _replacement(situation)
    for version in reversed(situation.history or [head]):
        is_known = any(other.includes(version) for other in known)
        if version is replacement or not (is_known or 0 < folder.max_size_bytes < version.size_bytes):
            (known if position_of(version) in situation.held else missing).append(version)
    return missing


def _held_versions(situation: Situation, head: t.FileView) -> list[t.FileView]:
    """Return the listed versions that a two-way folder can merge, newest first. Other folders merge none."""
    if situation.folder is None or situation.folder.mode != "two-way":
        return []
    return [
        version for version in reversed(situation.history or [head]) if position_of(version) in situation.held
    ]


def _is_lost(situation: Situation, version: t.FileView) -> bool:
    """Whether a version of this device was lost in a restore, as opposed to being listed, pruned or withdrawn."""
    is_known = position_of(version) in situation.held or version.file_id != situation.copy.share_id
    return is_known and not situation.is_listed(version)


def _may_be_withdrawn(situation: Situation, base: t.FileView) -> bool:
    """Whether the base has left the history, and was neither provably just pruned, nor lost and not yet republished."""
    history = situation.history
    if history is None or situation.is_listed(base):
        return False
    if _is_lost(situation, base) and not any(version.includes(base) for version in history):
        return False
    return history[-1].withdrawn_revision > base.version_id


def _replacement(situation: Situation) -> t.FileView | None:
    """Return the oldest listed version that includes a base which may be withdrawn, if there is one.

    Only its manifest shows which files of the base were not withdrawn. Any editor can list the others in a later one.
    """
    base = situation.copy.base
    if base is None or not _may_be_withdrawn(situation, base):
        return None
    return next((version for version in situation.history or () if version.includes(base)), None)


def _target(situation: Situation) -> t.FileView | None:
    """Return the version that a working copy should have as its base, or None if none is available yet.

    For a two-way folder, that is the newest held version that includes the base. For any other, it is the head.
    """
    folder, head, base = situation.folder, situation.head, situation.copy.base
    if folder is None or folder.mode != "two-way" or head is None or situation.copy.is_pinned:
        return head
    held = _held_versions(situation, head)
    if base is None:
        return next(iter(held), None) if head.parent_id else head
    successor = next((version for version in held if version.includes(base)), None)
    if not _may_be_withdrawn(situation, base):
        return successor or base
    # Building on the base would publish its content again. If an absent version still has some of its files, any other
    # one would move them to the trash, from where they are not served.
    if (replacement := _replacement(situation)) is not None:
        if replacement in held:
            return replacement
        return successor if position_of(replacement) in situation.unavailable else None
    return next((version for version in held if position_of(version) > position_of(base)), None)


def _due_merge(situation: Situation, head: t.FileView, ours: t.FileView) -> MergeVersions | None:
    """Return the step that merges a held version which `ours` lacks, or that lists the changes of `ours` again."""
    for theirs in _held_versions(situation, head):
        if not ours.includes(theirs):
            return MergeVersions(head.version_id, position_of(ours), position_of(theirs))
    # A version that the trackers have lost has no swarm, so it cannot wait for a successor that is unavailable.
    absent = situation.unavailable if _is_lost(situation, ours) else ()
    for version in reversed(situation.history or [head]):
        if version.includes(ours) and position_of(version) not in absent:
            return None
    return MergeVersions(head.version_id, position_of(ours), position_of(ours))


def _is_rollback(situation: Situation, head: t.FileView) -> bool:
    """Whether `head` lacks the changes of the base, and nobody has chosen that.

    A withdrawal is deliberate, and so is a version that a member has published by hand since the base.
    """
    copy, history = situation.copy, situation.view.history(head.file_id) or [head]
    if copy.base is None or copy.is_removed or head.includes(copy.base):
        return False
    if _may_be_withdrawn(situation, copy.base) and not _is_lost(situation, copy.base):
        return False
    return all(version.is_automatic or position_of(version) <= position_of(copy.base) for version in history)


def hook_mark(copy: WorkingCopy, command: str) -> str:
    """Identify a run of a hook. A working copy needs a run while its saved mark differs from this one."""
    assert copy.base is not None
    facts = command, copy.id, copy.path, copy.base.version_id, copy.base.manifest_id, copy.selection
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:16]


def _candidates(situation: Situation) -> Candidates:
    """Yield the candidates for any working copy.

    The order of priority is: resolve a pending publish, record changes to the share's listing, run the user's
    request, bind to another share, and sync.
    """
    copy, view = situation.copy, situation.view
    share = copy.request if isinstance(copy.request, ShareRequest) and copy.request.error is None else None
    # A queued share runs even in a lost group, so that it fails with a proper error.
    if view.lost_reason and share is None:
        yield Status(SyncState.BLOCKED, "access-lost", view.lost_reason)
        return
    if situation.is_offline:
        yield from _offline_download(situation)
    if copy.pending is not None and not view.lost_reason:
        yield _resolve_pending(situation, copy.pending)
        return
    if view.is_loaded and (record := _unrecorded_listing(situation)) is not None:
        yield record
    if isinstance(copy.request, GetRequest):
        yield _get(situation, copy.request)
        return
    if share is not None:
        yield Share(share)
        return
    if situation.folder and situation.folder.is_paused:
        yield FOLDER_PAUSED
        return
    if not view.is_loaded:
        yield STARTING
        return
    successor = _successor(situation)
    rejection = _why_not_followed(situation, successor) if successor is not None else None
    if successor is not None and rejection is None:
        yield Rebind(successor.file_id)
        return
    candidates = _sync(situation, situation.folder) if situation.folder else iter([_idle_status(situation)])
    # Before settling on a final status, delete a staging folder that no download is going to use.
    is_downloading = False
    for candidate in candidates:
        is_downloading |= isinstance(candidate, Update) or candidate is PAUSED
        is_final = isinstance(candidate, Status) and candidate.state not in (
            SyncState.WAITING,
            SyncState.SYNCING,
        )
        if is_final and copy.staging and not is_downloading and situation.disk.presence is not Presence.AWAY:
            yield Discard()
        # A rejection replaces only the status, so that taking the name does not stop a renamed share's updates.
        yield rejection if rejection is not None and isinstance(candidate, Status) else candidate


def _offline_download(situation: Situation) -> Candidates:
    """Yield the step that continues the download of the base. Unlike a publish, it needs no tracker.

    It changes only outstanding paths. A pending version leaves those alone, unless it has merged or moved some.
    """
    copy, folder, pending = situation.copy, situation.folder, situation.copy.pending
    if (
        folder is None
        or folder.is_paused
        or copy.base is None
        or copy.request
        or not situation.view.is_loaded
    ):
        return
    if pending is None or (pending.is_automatic and not pending.is_merge and not pending.carried):
        download = Update(copy.base.version_id, Policy.MERGE, era=copy.base.era)
        if download in takewhile(lambda candidate: isinstance(candidate, Step), _sync(situation, folder)):
            yield download


def _resolve_pending(situation: Situation, pending: PendingPublish) -> Step | Status:
    """Find out whether a version whose response was lost has been published.

    If the head is still its parent, it is sent again. Otherwise the history shows whether it was accepted.
    """
    view = situation.view
    if not view.is_loaded:
        return STARTING
    if pending.accepted is not None:
        return Confirm(pending.accepted)
    head = situation.head if pending.parent_id else view.by_name(situation.copy.name)
    if head is None:
        return Confirm(None) if pending.parent_id else Resend()
    if head.version_id == pending.parent_id:
        return Resend()
    history = view.history(head.file_id)
    for version in history or [head]:
        if (version.parent_id, version.manifest_id) == (pending.parent_id, pending.manifest_id):
            return Confirm(version)
    return STARTING if history is None else Confirm(None)


def _unrecorded_listing(situation: Situation) -> Record | None:
    """Return a `Record` step if the saved name, era, version number or deletion flag is out of date."""
    copy, head, era = situation.copy, situation.head, situation.view.era
    if head is not None:
        base = copy.base or copy.bound_to
        is_renumbered = base is not None and has_version(copy, head) and base.version != head.version
        # Setting the editors creates no version. The saved base decides who may create a lost share again.
        has_new_editors = base is not None and base.editors != head.editors
        if (
            is_renumbered
            or has_new_editors
            or (copy.name, copy.era, copy.is_removed) != (head.name, era, False)
        ):
            return Record(head.name, era, is_removed=False)
    elif copy.share_id and not copy.is_removed and copy.era == era:
        # A share that disappears within one era was deleted. After a change of era, it may have been lost
        # instead.
        return Record(copy.name, era, is_removed=True)
    return None


def _get(situation: Situation, request: GetRequest) -> Step | Status:
    """Return the step for a `get` request, or the status that blocks it."""
    head, history = situation.head, situation.history
    if situation.view.is_loaded and head is None:
        return Status(SyncState.BLOCKED, "withdrawn", "it was deleted from the group")
    version_id = request.version.version_id
    if (
        request.is_pinned
        and history is not None
        and all(listed.version_id != version_id for listed in history)
    ):
        return Status(SyncState.BLOCKED, "withdrawn", "this version was removed from the history")
    if situation.copy.is_paused:
        return PAUSED
    return Get(request, version_id if request.is_pinned or head is None else head.version_id)


def _successor(situation: Situation) -> t.FileView | None:
    """Return the other share that the working copy should belong to, if there is one."""
    copy, folder = situation.copy, situation.folder
    follows_name = folder is not None and bool(folder.name) and not folder.publishes
    other = situation.view.by_name(folder.name if folder and follows_name else copy.name)
    if other is None or other.file_id == copy.share_id:
        return None
    # A server that syncs one name deploys the share that has that name, subject to `_why_not_followed`.
    if follows_name:
        return None if situation.head is None and _is_rollback(situation, other) else other
    if situation.head is not None:
        return None
    if copy.base is None:
        return other if folder is not None and not copy.share_id else None
    # Any member can publish the manifest of a deleted share. Only its author may thereby bring the content
    # back. Files that were shared from here are the user's own, even if another member published the same
    # content first.
    author = situation.user if copy.is_source and folder is None else copy.base.shared_by
    is_same = (other.manifest_id, other.sole_author) == (copy.base.manifest_id, author)
    # The folder would publish its later changes to the new share, which a mere editor must not bring about.
    if folder is not None and folder.publishes:
        is_same &= {other.owner, other.shared_by} <= {copy.base.owner, situation.user}
    return other if is_same else None


def _why_not_followed(situation: Situation, successor: t.FileView) -> Status | None:
    """Return why the folder of a single share must not switch to the share that has its name now, or None.

    Any member can publish under a vacant name, so the new owner must be someone who could have changed the
    previous share anyway. Admins could too, but the group view has no roles, so their shares are refused.
    """
    copy, folder = situation.copy, situation.folder
    if folder is None or not folder.name or (folder.publishes and copy.base is None):
        return None
    previous = situation.head or copy.base or copy.bound_to
    if previous is None:
        return None  # This is the folder's first share.
    # An access key that may publish may also replace any share.
    has_trusted_owner = successor.owner == previous.owner or is_key_user(successor.owner)
    # Any editor could have renamed a share that is open to all, regardless of its owner.
    if previous.editors == "all" or (has_trusted_owner and successor.editors != "all"):
        return None
    label = folder.target
    if copy.name == folder.name:
        remedy = command_line("get", label, output=copy.output, replace=True)
    else:  # `get` does not take over the working copy of a renamed share.
        remedy = f"add the folder again after {command_line('sync remove', label)}"
    kind = (
        "that every member may edit"
        if has_trusted_owner
        else f"of {successor.owner}, not of {previous.owner}"
    )
    message = f"the name now belongs to a share {kind}; to accept it: {remedy}"
    return Status(SyncState.BLOCKED, "owner-changed", message)


def _sync(situation: Situation, folder: FolderConfig) -> Candidates:
    """Yield the candidates for a working copy in a synced folder."""
    copy, disk, head = situation.copy, situation.disk, situation.head
    if unsupported := why_mode_is_unsupported(folder, is_file=head is not None and head.kind == "file"):
        yield Status(SyncState.BLOCKED, "not-a-folder", " ".join(unsupported))
        return
    if disk.presence is Presence.AWAY:
        yield Status(
            SyncState.BLOCKED,
            "directory-missing",
            f"{folder.path} is missing, or its disk is unmounted; if you emptied it, add it again",
        )
        return
    if disk.presence is Presence.UNKNOWN:
        yield Status(SyncState.WAITING, "scanning", "scanning the files")
        return
    if head is None:
        yield from _without_share(situation, folder)
        return
    if not folder.name and copy.top != head.name:
        yield from _follow_rename(situation, head)
        return
    if (skipped := _why_skipped(situation, folder, head)) is not None:
        yield skipped
        return
    yield from _converge(situation, folder, head)


def _converge(situation: Situation, folder: FolderConfig, head: t.FileView) -> Candidates:
    """Yield the candidates for a working copy whose share is listed and wanted."""
    copy, base = situation.copy, situation.copy.base
    # Files that already exist may be an earlier version, which would make a better merge base than none.
    if base is None and folder.name and not situation.has_tried_adoption:
        yield Adopt(head.version_id)
        return
    if base is not None and not copy.is_pinned and not has_version(copy, head):
        if situation.history is None and (folder.publishes or not head.includes(base)):
            yield STARTING
            return
        if folder.mode != "two-way" and _is_rollback(situation, head):
            if folder.publishes and base.includes(head) and (merge := _due_merge(situation, head, base)):
                yield merge
            yield _ahead_status(situation, base)
            return
    target = _target(situation)
    missing = [position_of(version) for version in missing_versions(situation)]
    is_awaiting_head = position_of(head) in missing and position_of(head) not in situation.unavailable
    if target is None or (is_awaiting_head and has_version(copy, target)):
        yield situation.unavailable.get(missing[0], SYNCING) if missing else SYNCING
        return
    may_merge = base is not None and not copy.is_pinned and target is not _replacement(situation)
    if may_merge and (merge := _due_merge(situation, head, target)):
        yield merge
        if not situation.is_listed(target):
            return  # Only a merge checks whether a lost version may be published again.
    yield from _exchange(situation, folder, target, head.version_id)


def _ahead_status(situation: Situation, base: t.FileView) -> Status:
    """Return the status of a one-way folder that keeps its base, because the head does not include it."""
    if base.era == situation.view.era:
        message = f"version {base.version} is kept here until a two-way folder has merged it"
        return Status(SyncState.WAITING, "ahead", message)
    message = f"the trackers have lost version {base.version}, which is kept here; publish it again"
    return Status(SyncState.BLOCKED, "ahead", message)


def _without_share(situation: Situation, folder: FolderConfig) -> Candidates:
    """Yield the candidates for a working copy whose share is new, deleted, or lost in a restore."""
    copy, disk = situation.copy, situation.disk
    other = None if folder.name else situation.view.by_name(copy.top)
    if not copy.share_id:
        if folder.publishes and disk.changes:
            yield Publish(0, disk.serial)
        yield _issue_status(disk.issues) or Status(
            SyncState.WAITING, "no-share", "the group has no such share yet"
        )
    elif not copy.is_removed and folder.publishes and disk.presence is Presence.PRESENT:
        successor = situation.view.by_name(copy.name)
        rejection = _why_not_followed(situation, successor) if successor is not None else None
        yield rejection or Recreate()
    elif other is not None and not _is_rollback(situation, other):
        yield SetAside(other.file_id)
    elif not copy.is_removed:
        yield Status(SyncState.BLOCKED, "ahead", "the trackers have lost this share, which is kept here")
    else:
        yield REMOVED


def _follow_rename(situation: Situation, head: t.FileView) -> Candidates:
    """Yield the steps that give a working copy its share's new name."""
    yield Move(head.name)
    # Two working copies that swap their names would wait for each other forever.
    failure = situation.failures.get(Move)
    other = situation.view.by_name(situation.copy.top)
    if other is not None and failure is not None and failure.status and failure.status.code == "name-in-use":
        yield SetAside(other.file_id)


def _why_skipped(situation: Situation, folder: FolderConfig, head: t.FileView) -> Status | None:
    """Return why the user's options or actions leave a share out, or None if they do not."""
    copy = situation.copy
    if copy.is_dismissed or (situation.disk.presence is Presence.DELETED and folder.mode != "mirror"):
        again = command_line("get", f"{copy.group.name}/{head.name}", output=copy.output)
        move = command_line("sync move", folder.target, "DIR")
        if_moved = f" If you moved it, run `{move}`." if folder.name else ""
        message = f"it was deleted locally, so it is no longer synced, but the group still has it.{if_moved} To sync it again: {again}"
        return Status(SyncState.SKIPPED, "deleted-locally", message)
    if situation.exclusion:
        return Status(SyncState.SKIPPED, situation.exclusion, "the patterns leave it out")
    if has_version(copy, head):
        return None
    if situation.is_elsewhere:
        return SYNCED_ELSEWHERE
    if 0 < folder.max_size_bytes < head.size_bytes:
        has_edits = folder.publishes and copy.base is not None and bool(situation.disk.changes)
        return Status(
            SyncState.BLOCKED if has_edits else SyncState.SKIPPED, "too-large", "it is larger than --max-size"
        )
    if head.version_id <= folder.since_revision:
        return Status(SyncState.SKIPPED, "shared-earlier", "it was shared before this folder was added")
    return None


def _exchange(situation: Situation, folder: FolderConfig, target: t.FileView, head_id: int) -> Candidates:
    """Yield the steps that run the hook, publish and download, given the result of `_target`."""
    copy, disk, base = situation.copy, situation.disk, situation.copy.base
    hook = _due_hook(situation, folder)
    hook_failure = situation.failures.get(RunHook)
    # Every version gets one run before the next one replaces it. After a failure, the next version may be the
    # fix.
    if hook is not None and (hook_failure is None or hook_failure.step != hook):
        yield hook
    # A busy version needs a successor once its paths have settled, even if they ended up unchanged.
    may_publish = folder.publishes and has_version(copy, target) and (folder.receives or copy.is_whole)
    if may_publish and (disk.changes or (target.is_busy and not disk.busy)):
        yield Publish(head_id, disk.serial)

    is_current = has_version(copy, target) and copy.is_complete
    if copy.selection.has_patterns and copy.selection != folder.selection:
        is_current = False
    is_mirror = folder.mode == "mirror"
    keeps_changing = is_mirror and any(issue.code == "keeps-changing" for issue in copy.issues.values())
    must_revert = keeps_changing or (is_mirror and (disk.changes or disk.presence is Presence.DELETED))
    if folder.receives and (must_revert or _has_changed_unsafe_path(situation) or not is_current):
        if base is not None and copy.is_pinned and not has_version(copy, target):
            yield Status(
                SyncState.BLOCKED,
                "pinned",
                f"pinned to version {base.version}; to sync again: {copy.update_command}",
            )
        elif copy.is_paused:
            yield PAUSED
        elif is_mirror and target.is_busy:
            yield _busy_status(situation, folder, target)
        else:
            policy = Policy.MIRROR if is_mirror else Policy.MERGE
            # A revert includes the scan's serial, so that new local changes are not subject to an earlier
            # backoff.
            yield Update(target.version_id, policy, disk.serial if is_current else 0, target.era)
            yield _idle_status(situation) if is_current else SYNCING
        return
    # A hook that has failed is retried only when there is nothing to download.
    if hook is not None:
        yield hook
    yield _idle_status(situation)


def _due_hook(situation: Situation, folder: FolderConfig) -> RunHook | None:
    """Return the hook step if the base is complete and not busy, and has had no successful run yet."""
    copy = situation.copy
    if not folder.command or copy.base is None or not copy.is_complete or copy.base.is_busy:
        return None
    mark = hook_mark(copy, folder.command)
    is_due = mark != copy.hook_mark and situation.disk.presence is Presence.PRESENT
    return RunHook(mark) if is_due else None


def _idle_status(situation: Situation) -> Status:
    """Return the status of a working copy that has no step left to take."""
    copy, disk, folder, head = situation.copy, situation.disk, situation.folder, situation.head
    if head is None:
        return REMOVED
    if not has_version(copy, _target(situation) or head) or not copy.is_complete:
        message = f"the group has version {head.version}, by {head.shared_by}; to download it: {copy.update_command}"
        return Status(SyncState.BLOCKED, "stale-copy", message)
    missed = {
        path: issue for path, issue in copy.issues.items() if not (folder and folder.skips_on_purpose(issue))
    }
    if status := _issue_status(missed) or _issue_status(disk.issues):
        return status
    if folder is None:
        return UP_TO_DATE
    if folder.publishes and (disk.busy or disk.changes):
        return Status(
            SyncState.WAITING,
            "unpublished",
            f"not published yet: {_format_paths([*disk.busy, *disk.changes])}",
        )
    if disk.changes:
        return Status(SyncState.BLOCKED, "local-changes", f"local changes: {_format_paths(disk.changes)}")
    if missing := missing_versions(situation):
        return situation.unavailable.get(position_of(missing[0]), SYNCING)
    if folder.command and head.is_busy:
        return _busy_status(situation, folder, head)
    if folder.command and copy.hook_mark != hook_mark(copy, folder.command):
        return SYNCING
    return UP_TO_DATE if has_version(copy, head) else SYNCING  # Its merge may be backing off.


def _issue_status(issues: Mapping[str, PathIssue]) -> Status | None:
    """Return the status for the first issue, if there is one."""
    for path, issue in issues.items():
        state = SyncState.WAITING if issue.code == "in-use" else SyncState.BLOCKED
        return Status(state, issue.code, f"{path}: {issue.message}")
    return None


def has_version(copy: WorkingCopy, version: t.FileView) -> bool:
    """Whether a version is the working copy's base. Some of its files may have yet to arrive."""
    return copy.base is not None and position_of(copy.base) == position_of(version)


def _has_changed_unsafe_path(situation: Situation) -> bool:
    """Whether the user has changed an unsafe or ignored path that the last update skipped, which may have resolved the issue."""
    skipped = {
        path for path, issue in situation.copy.issues.items() if issue.code in ("unsafe-path", "ignored")
    }
    return bool(skipped) and any(covering_path(path, skipped) for path in situation.disk.changes)


def _busy_status(situation: Situation, folder: FolderConfig, head: t.FileView) -> Status:
    """Return the status for a head that was published while some of its files were still being written."""
    message = f"version {head.version} was published while files were still being written"
    # Its publisher replaces it within the timeout, unless it is offline. A half-written version is never
    # deployed.
    if situation.busy_seconds > 2 * folder.busy_timeout_seconds:
        return Status(
            SyncState.BLOCKED, "busy-paths", f"{message}, and {head.shared_by} has not completed it"
        )
    return Status(SyncState.WAITING, "busy-paths", message)


def _format_paths(paths: Collection[str]) -> str:
    """Format index paths for a message, without the working copy's own name."""
    return format_names(sorted(path_in_share(path) or path for path in paths))
