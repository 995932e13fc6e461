"""Rules for soft-deleted files: an admin can restore a removed file, or purge it."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from state_machine.commands import ChangeClaims, PurgeFile, RestoreFile
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.audit_log import log_action
from state_machine.rules.permissions import require_admin, require_trusted_member
from state_machine.rules.registry import rule
from state_machine.rules.swarms import emit_replicas_changed
from state_machine.state.rows import RemovedFile
from state_machine.state.state import State

from . import files, history, tags


def may_see_removed(state: State, group: str, user: str, key: str, row: RemovedFile) -> bool:
    """Return whether a member may see a removed file.

    The name itself may be sensitive, so members who joined after the removal see the file only if they are
    admins or store it. `key` is the revision of the removal, so it can be compared with a member's epoch.
    """
    member = state.members.rows(group)[user]
    if member.is_admin or member.epoch <= int(key):
        return True
    own_peers = state.peers_by_user.get(user, ())
    return any(holder in own_peers for holder in row.holders)


def record_holder(state: State, command: ChangeClaims, revision: int, *, is_held: bool) -> None:
    """Record whether a replica stores the file that was removed at this revision."""
    group, key = command.group, str(revision)
    row = state.removed_files.get(group, key)
    if row is None or not may_see_removed(state, group, command.actor, key, row):
        return
    if is_held != (command.peer_id in row.holders):
        holders = set(state.replicas_storing_removed(group, row)) - {command.peer_id}
        if is_held:
            holders.add(command.peer_id)
        state.removed_files.put(group, key, replace(row, holders=tuple(sorted(holders))))


def _find(state: State, command: RestoreFile | PurgeFile) -> list[tuple[str, RemovedFile]]:
    """Return (key, row) for the unpurged removed files that a command names, oldest first.

    Raises `RuleError` if none match.
    """
    group, name = command.group, command.name
    found = [
        (key, row)
        for key, row in state.removed_files.rows(group).items()
        if row.name == name and not row.is_purged and command.file_id in (None, row.file_id)
    ]
    if not found:
        raise RuleError(Error.REMOVED_FILE_NOT_FOUND, group=group, name=name)
    return sorted(found, key=lambda item: int(item[0]))


@rule
def restore_file(state: State, command: RestoreFile, draft: Draft) -> Any:
    """Restore a file with its id and history. Its versions are renumbered if the name was used in the meantime.

    This does not require a replica, because any device may still have the content without announcing it.
    """
    group, name = command.group, command.name
    require_admin(state, group, command.actor)
    actor = require_trusted_member(state, group, command.actor)
    key, row = _find(state, command)[-1]
    if state.files.get(group, name) is not None:
        raise RuleError(Error.REMOVED_FILE_NAME_TAKEN, group=group, name=name)
    files.check_file_count(state, group, command.actor, actor)

    last = history.last_version_number(state, group, name)
    step = 0 if last == row.versions[-1].number else max(0, last + 1 - row.versions[0].number)
    numbers = {version.number: version.number + step for version in row.versions}
    *earlier, current = history.renumbered(row.versions, numbers, draft.revision)
    tags.check_name_is_free(state, group, name, current, command.actor, actor)
    state.removed_files.drop(group, key)
    history.mark_name_used(state, group, name)
    for version in earlier:
        state.put_version(group, name, version)
        files.unrevoke_manifest(state, group, version.manifest_id)
    view = files.put_current_version(state, group, name, current)
    value = view | {"restored_manifest_ids": sorted({version.manifest_id for version in earlier})}
    draft.emit("file.published", files.file_event_path(group, name), value)
    log_action(state, draft, group, command.at_ms, command.actor, "restore_file", name=name)
    return {"file": view}


@rule
def purge_file(state: State, command: PurgeFile, draft: Draft) -> None:
    """Mark a removed file as purged, and free its history.

    The row stays until it expires, so that offline replicas learn of the purge. They need the file id and the
    number of the last version.
    """
    group = command.group
    require_admin(state, group, command.actor)
    (key, row), *others = _find(state, command)
    # Any member can remove a decoy with the same name, so the admin must choose.
    if others and command.file_id is None:
        raise RuleError(Error.REMOVED_FILE_AMBIGUOUS, group=group, name=command.name)
    last_version = replace(row.versions[-1], message="", tags=())
    state.removed_files.put(group, key, replace(row, versions=(last_version,), is_purged=True))
    emit_replicas_changed(draft, group)
    log_action(state, draft, group, command.at_ms, command.actor, "purge_file", name=command.name)
