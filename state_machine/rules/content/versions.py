"""Rules that publish, revert to and remove a version, rename a file with its history, and set its editors."""

from __future__ import annotations

from itertools import product
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_3
from state_machine.commands import (
    PublishVersion,
    RemoveVersion,
    RenameFile,
    RevertFile,
    SetFileEditors,
    WithdrawContent,
)
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.audit_log import log_action
from state_machine.rules.permissions import require_trusted_member, require_writer
from state_machine.rules.registry import rule
from state_machine.schema.lineage import Lineage, next_lineage
from state_machine.schema.names import message_error
from state_machine.state.rows import File, Member, swarm_key
from state_machine.state.state import State

from . import files, history, lineage_gaps, tags


@rule
def publish_version(state: State, command: PublishVersion, draft: Draft) -> Any:
    """Publish a version and return its view. Publishing the current content again succeeds without a change."""
    group, name = command.group, command.name
    actor = require_writer(state, group, command.actor)
    files.check_publish_fields(command)
    _check_message(command.message)
    before = state.files.get(group, name)
    new = files.new_file(command, draft.revision)
    timeline = state.timelines.current
    head = before.lineage if before else None
    successor = next_lineage(timeline, head, [head] if head else [])
    claimed = command.lineage or successor
    includes_more = claimed != successor and next_lineage(timeline, head, [successor, claimed]) != successor
    if (
        before is not None
        and _is_duplicate(new, before)
        and not (includes_more or _labels(state, new, before))
    ):
        return {"file": files.file_document(state, group, name, before)}
    if before is not None:
        _check_replace(state, command, before, actor)
    elif command.parent_id:
        raise RuleError(Error.FILE_GONE, group=group, name=name)
    else:
        files.check_file_count(state, group, command.actor, actor)
        tags.check_name_is_free(state, group, name, new, command.actor, actor)

    if claimed.stamp != successor.stamp:
        raise RuleError(Error.WRONG_STAMP, name=name)
    if actor.is_key and includes_more:
        # A restore of the cluster makes revoked keys valid again, and a false claim makes peers discard lost work.
        listed = (version.lineage for version in state.history(group, name))
        claimed = _intersection(claimed, next_lineage(timeline, head, listed))
    new = replace(new, lineage=successor if claimed == successor else next_lineage(timeline, head, [claimed]))
    return {"file": _add_version(state, draft, group, name, new, actor, command.redundant_stamps)}


def _intersection(claimed: Lineage, known: Lineage) -> Lineage:
    """Return the part of `claimed` that is in `known`. `next_lineage` removes the empty ranges of the result."""
    ranges_max = limits.LINEAGE_RANGES_MAX + limits.LINEAGE_TIMELINE_GAPS_MAX
    pairs = product(claimed.ranges, known.ranges[-ranges_max:])
    return replace(claimed, ranges=tuple((max(one[0], two[0]), min(one[1], two[1])) for one, two in pairs))


def _is_duplicate(version: File, current: File) -> bool:
    """Return whether a version has the same manifest as the current one, and describes it in the same way.

    Trackers never see a manifest, so an editor can list one with a false size or flag. A request with the true values
    must then create a new version.
    """
    fields = attrgetter("manifest_id", "kind", "size_bytes", "pieces", "piece_bytes", "is_busy")
    return fields(version) == fields(current)


def _labels(state: State, version: File, current: File) -> bool:
    """Return whether a version gives a message to the content of an automatic one, which may soon be pruned."""
    is_label = bool(version.message) and current.is_automatic and not version.is_automatic
    return is_label and state.cluster_version >= CLUSTER_VERSION_1_3


def _check_message(message: str) -> None:
    if message_error(message):
        raise RuleError(Error.INVALID_MESSAGE, message=message)


def _check_replace(state: State, command: PublishVersion, before: File, actor: Member) -> None:
    group, name = command.group, command.name
    may_replace = files.may_replace(state, group, before, command.actor, actor)
    if not command.replace and not command.parent_id:
        raise RuleError(
            Error.FILE_EXISTS, group=group, name=name, author=before.shared_by, may_replace=may_replace
        )
    if not may_replace:
        raise RuleError(Error.CANNOT_REPLACE_FILE, group=group, name=name, owner=before.owner)
    if command.parent_id and command.parent_id != before.revision:
        raise RuleError(
            Error.FILE_CHANGED, group=group, name=name, author=before.shared_by, version=before.number
        )
    if command.withdrawn_revision not in (None, before.withdrawn_revision):
        raise RuleError(Error.WRONG_STAMP, name=name)


def require_editor(state: State, group: str, name: str, user: str, member: Member) -> File:
    """Return the current version of a file. Raises `RuleError` unless the user may replace it."""
    current = files.find_file(state, group, name)
    if not files.may_replace(state, group, current, user, member):
        raise RuleError(Error.CANNOT_REPLACE_FILE, group=group, name=name, owner=current.owner)
    return current


def _linear_since(lineage: Lineage, head: File | None) -> int:
    """Return the `linear_since` of the version with this lineage, which replaces `head`."""
    if head is None:
        return 0
    successor = next_lineage(lineage.stamp, head.lineage, [head.lineage])
    return head.linear_since if lineage.ranges == successor.ranges else lineage.stamp


def _add_version(
    state: State,
    draft: Draft,
    group: str,
    name: str,
    new: File,
    actor: Member,
    redundant_stamps: tuple[int, ...] = (),
) -> dict[str, Any]:
    """Make `new` the current version, and return its view. Raises `RuleError` if the history is full."""
    before = state.files.get(group, name)
    new = replace(
        new,
        number=history.last_version_number(state, group, name) + 1,
        era=state.timelines.era_revision,
        timeline=state.timelines.current,
        linear_since=_linear_since(new.lineage, before),
    )
    is_by_person = not (new.is_automatic or actor.is_key)
    new = replace(new, lineage=lineage_gaps.bounded(state, group, name, new, is_by_person=is_by_person))
    if before is None:
        history.mark_name_used(state, group, name)
        view = files.put_current_version(state, group, name, new)
        draft.emit("file.published", files.file_event_path(group, name), view)
        return view
    manages = files.is_maintainer(before, new.shared_by, actor)
    # A change of kind displaces the whole working copy on every syncing device, which goes beyond editing.
    if new.kind != before.kind and not manages:
        raise RuleError(Error.CANNOT_CHANGE_KIND, name=name, owner=before.owner)
    pruned, evicted_until_ms = history.plan_pruning(
        state, group, name, new, set(redundant_stamps), manages=manages
    )

    new = replace(
        new,
        first_revision=before.first_revision,
        first_shared_by=before.owner,
        renamed_revision=before.renamed_revision,
        parent_id=before.revision,
        prior_withdrawal=before.withdrawn_revision,
        editors=before.editors,
        editors_revision=before.editors_revision,
        withdrawn_revision=before.withdrawn_revision,
        evicted_until_ms=max(before.evicted_until_ms, evicted_until_ms),
        tags=before.tags,
        tags_revision=before.tags_revision,
    )
    state.put_version(group, name, replace(before, tags=()))
    view = files.put_current_version(state, group, name, new)
    removed = {
        "pruned_version_ids": [version.revision for version in pruned],
        "unlisted_manifest_ids": history.remove_from_history(state, group, name, pruned),
    }
    draft.emit("file.replaced", files.file_event_path(group, name), view | removed)
    return view


@rule
def revert_file(state: State, command: RevertFile, draft: Draft) -> Any:
    """Revert a file and return its view. Reverting to the current content changes nothing."""
    group, name = command.group, command.name
    actor = require_writer(state, group, command.actor)
    _check_message(command.message)
    current = files.find_file(state, group, name)
    if not files.may_replace(state, group, current, command.actor, actor):
        raise RuleError(Error.CANNOT_REVERT_FILE, group=group, name=name, owner=current.owner)
    version = files.find_version(state, group, name, command.version)
    # After a restore of the cluster, only a new version tells devices to give up the later ones that they have kept.
    is_restored = (
        current.revision < state.timelines.era_revision and state.cluster_version >= CLUSTER_VERSION_1_3
    )
    if _is_duplicate(version, current) and not is_restored:
        return {"file": files.file_document(state, group, name, current)}
    # After a restore of the cluster, a peer's entries may be stale until it has announced everything again.
    if not any(
        entry.complete and state.is_visible(peer_id, entry) and state.peers[peer_id].has_full_announcement
        for peer_id, entry in state.holders(swarm_key(group, name, version.manifest_id))
    ):
        raise RuleError(Error.VERSION_UNAVAILABLE, group=group, name=name, version=version.number)

    lineage = next_lineage(state.timelines.current, current.lineage, [current.lineage, version.lineage])
    new = replace(
        version,
        shared_by=command.actor,
        shared_ms=command.at_ms,
        revision=draft.revision,
        message=command.message,
        is_automatic=False,
        is_restore=True,
        lineage=replace(lineage, revert_stamp=lineage.stamp),
    )
    view = _add_version(state, draft, group, name, new, actor)
    log_action(state, draft, group, command.at_ms, command.actor, "revert", name=name, version=version.number)
    return {"file": view}


@rule
def remove_version(state: State, command: RemoveVersion, draft: Draft) -> None:
    remove_as_member(state, command, draft)


def remove_as_member(state: State, command: RemoveVersion | WithdrawContent, draft: Draft) -> File:
    """Remove the version that a command names, and return it. Raises `RuleError` if the actor may not."""
    group, name = command.group, command.name
    actor = require_trusted_member(state, group, command.actor)
    current = files.find_file(state, group, name)
    version = files.find_version(state, group, name, command.version)
    if command.actor != version.shared_by and not files.is_owner_or_admin(current, command.actor, actor):
        raise RuleError(Error.VERSION_AUTHOR_REQUIRED, owner=current.owner)
    if version.number == current.number:
        raise RuleError(
            Error.VERSION_IS_CURRENT,
            name=name,
            version=version.number,
            may_remove=files.is_owner_or_admin(current, command.actor, actor),
            may_replace=files.may_replace(state, group, current, command.actor, actor),
        )
    files.reserve_revocations(state, group, command.actor, actor, 1)
    for tag in current.tags:
        if tag.number == version.number:
            log_action(
                state,
                draft,
                group,
                command.at_ms,
                command.actor,
                "delete_tag",
                name=name,
                tag=tag.name,
                version=tag.number,
            )
    unlist(
        state,
        draft,
        group,
        name,
        version,
        command.actor,
        "" if actor.is_admin else command.actor,
        command.token_expiry_ms,
    )
    log_action(
        state, draft, group, command.at_ms, command.actor, "remove_version", name=name, version=version.number
    )
    return version


def unlist(
    state: State,
    draft: Draft,
    group: str,
    name: str,
    version: File,
    actor: str,
    charged_to: str,
    token_expiry_ms: int,
) -> None:
    """Remove an earlier version from the history with its tags, and revoke the tokens for it."""
    unlisted = history.remove_from_history(state, group, name, [version])
    current = state.files.rows(group)[name]
    is_by_admin = (member := state.members.get(group, actor)) is not None and member.is_admin
    # An editor who may not change a tag must not free its name by withdrawing its version.
    other_tags = tuple(
        replace(tag, number=0) if tag.number == version.number else tag
        for tag in current.tags
        if tag.number != version.number or not (is_by_admin or actor in (tag.set_by, current.owner))
    )
    current = replace(current, withdrawn_revision=draft.revision, tags=other_tags)
    value = {
        "file": files.put_current_version(state, group, name, current),
        "version_id": version.revision,
        "version": version.number,
        "manifest_id": version.manifest_id,
        "epoch": draft.revision,
        "unlisted_manifest_ids": unlisted,
        "revoked_manifest_ids": files.revoke_unreferenced_manifests(
            state, draft, group, unlisted, charged_to, token_expiry_ms
        ),
    }
    draft.emit("version.removed", files.file_event_path(group, name), value)


@rule
def rename_file(state: State, command: RenameFile, draft: Draft) -> Any:
    """Rename a file and return its view. Versions are renumbered only if the new name had their numbers."""
    group, name, new_name = command.group, command.name, command.new_name
    actor = require_trusted_member(state, group, command.actor)
    files.check_file_name(new_name, "new_name")
    current = files.find_file(state, group, name)
    if current.editors != "all":
        files.require_owner_or_admin(name, current, command.actor, actor)
    if state.files.get(group, new_name) is not None:
        raise RuleError(Error.FILE_NAME_TAKEN, group=group, name=new_name)
    tags.check_name_is_free(state, group, new_name, current, command.actor, actor)

    number = number_floor = history.last_version_number(state, group, new_name)
    listed = state.history(group, name)
    numbers = {version.number: (number := max(number + 1, version.number)) for version in listed}
    renumbered = history.renumbered(listed, numbers, draft.revision)
    state.move_file(group, name, new_name, renumbered)
    history.mark_name_used(state, group, new_name)
    history.mark_name_unused(state, group, name, current.number)
    value = files.file_document(state, group, new_name, renumbered[-1])
    draft.emit(
        "file.renamed",
        files.file_event_path(group, new_name),
        {**value, "old_name": name, "number_floor": number_floor},
    )
    log_action(state, draft, group, command.at_ms, command.actor, "rename", name=name, new_name=new_name)
    return {"file": value}


@rule
def set_file_editors(state: State, command: SetFileEditors, draft: Draft) -> Any:
    group, name, editors = command.group, command.name, command.editors
    actor = require_trusted_member(state, group, command.actor)
    current = files.find_file(state, group, name)
    files.require_owner_or_admin(name, current, command.actor, actor)
    if current.editors == editors:
        return {"file": files.file_document(state, group, name, current)}

    changed = replace(current, editors=editors, editors_revision=draft.revision)
    value = files.put_current_version(state, group, name, changed)
    draft.emit("file.changed", files.file_event_path(group, name), value)
    log_action(state, draft, group, command.at_ms, command.actor, "set_editors", name=name, editors=editors)
    return {"file": value}
