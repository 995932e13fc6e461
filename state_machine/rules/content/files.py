"""The rule that removes a file, and helpers for all file rules: lookup, validation and ownership.

Removing a file removes the swarms of all its versions. It also revokes the tokens for their manifests, unless
another file in the group has the same content. The file can be restored later.
"""

from __future__ import annotations

import heapq
from collections import Counter
from typing import Any

from msgspec import json, structs

from state_machine import limits
from state_machine.commands import PublishVersion, RemoveFile
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.audit_log import log_action
from state_machine.rules.permissions import require_trusted_member, revoke_tokens
from state_machine.rules.registry import rule
from state_machine.rules.validation import check_hash, check_limit, check_name
from state_machine.schema.names import file_name_bytes, looks_like_version
from state_machine.schema.timestamps import rfc3339
from state_machine.schema.views import FileView
from state_machine.state.rows import (
    File,
    Member,
    RemovedFile,
    author_key,
    revocation_key,
    swarm_key,
)
from state_machine.state.state import State

from .history import mark_name_unused


def file_view(state: State, group: str, name: str, row: File) -> FileView:
    count = state.swarm_count(swarm_key(group, name, row.manifest_id))
    return FileView(
        group=group,
        name=name,
        kind=row.kind,
        size_bytes=row.size_bytes,
        pieces=row.pieces,
        piece_bytes=row.piece_bytes,
        manifest_id=row.manifest_id,
        seeders=count.seeders,
        leechers=count.leechers,
        shared_by=row.shared_by,
        shared_at=rfc3339(row.shared_ms),
        file_id=row.first_revision,
        version=row.number,
        message=row.message,
        owner=row.owner,
        version_id=row.revision,
        parent_id=row.parent_id,
        era=row.era,
        is_busy=row.is_busy,
        is_automatic=row.is_automatic,
        is_restore=row.is_restore,
        lineage=row.lineage,
        prior_withdrawal=row.prior_withdrawal,
        timeline=row.timeline,
        linear_since=row.linear_since,
        editors=row.editors,
        withdrawn_revision=row.withdrawn_revision,
        modified_revision=row.modified_revision,
        evicted_until=rfc3339(row.evicted_until_ms) if row.evicted_until_ms else None,
        tags={tag.name: tag.number for tag in row.live_tags},
        tagged_by={tag.name: tag.set_by for tag in row.tags},
        restored_tags=[tag.name for tag in row.live_tags if tag.revision < state.timelines.era_revision],
    )


def file_document(state: State, group: str, name: str, row: File) -> dict[str, Any]:
    """Return a view as plain JSON data, for an event or a result. Such data is the same after a snapshot."""
    lineage = json.decode(json.encode(row.lineage))
    fields = structs.asdict(file_view(state, group, name, row)) | {"lineage": lineage}
    return {
        field: value for field, value in fields.items() if value not in ({}, [])
    }  # Most files have no tags.


def file_event_path(group: str, name: str) -> str:
    return f"/groups/{group}/files/{name}"


def check_file_name(name: str, field: str) -> None:
    length, limit = file_name_bytes(name), limits.FILE_NAME_BYTES_MAX
    if length > limit:
        raise RuleError(Error.FILE_NAME_TOO_LONG, length=length, limit=limit, field=field)
    check_name(name, "file", field, limit)
    if looks_like_version(name):
        raise RuleError(Error.FILE_NAME_LIKE_VERSION, name=name, field=field)


def check_publish_fields(command: PublishVersion) -> None:
    """Validate the fields of a `PublishVersion`. Raises `RuleError`."""
    check_file_name(command.name, "name")
    check_hash(command.manifest_id, "manifest_id")
    check_limit(command.size_bytes, "size_bytes", 0, limits.FILE_SIZE_BYTES_MAX)
    check_limit(command.pieces, "pieces", 0, limits.PIECES_PER_FILE_MAX)
    check_limit(command.piece_bytes, "piece_bytes", limits.PIECE_BYTES_MIN, limits.PIECE_BYTES_MAX)
    if command.pieces * command.piece_bytes < command.size_bytes:
        raise RuleError(
            Error.TOO_FEW_PIECES,
            pieces=command.pieces,
            piece_bytes=command.piece_bytes,
            size_bytes=command.size_bytes,
        )


def check_file_count(state: State, group: str, user: str, member: Member) -> None:
    """Reject a new file if the group is full.

    The last tenth of the quota is reserved for admins, and for members who have published few versions.
    """
    files_max = state.quota("files_per_group")
    if not member.is_admin and state.version_counts.get(author_key(group, user), 0) > files_max // 100:
        files_max -= files_max // 10
    if len(state.files.rows(group)) >= files_max:
        raise RuleError(Error.TOO_MANY_FILES, group=group, limit=files_max)


def new_file(command: PublishVersion, revision: int) -> File:
    return File(
        command.kind,
        command.size_bytes,
        command.pieces,
        command.piece_bytes,
        command.manifest_id,
        command.actor,
        command.at_ms,
        revision,
        first_revision=revision,
        message=command.message,
        is_automatic=command.is_automatic,
        publisher_device_id=command.machine,
        is_busy=command.is_busy,
        is_restore=command.is_restore,
        editors=command.editors,
    )


def put_current_version(state: State, group: str, name: str, file: File) -> dict[str, Any]:
    """Store the current version of a file, and return its view as the value for an event."""
    state.files.put(group, name, file)
    unrevoke_manifest(state, group, file.manifest_id)
    return file_document(state, group, name, file)


def unrevoke_manifest(state: State, group: str, manifest_id: str) -> None:
    """Lift the revocation of recently removed content, so that existing tokens are valid for it again."""
    state.revocations.discard(group, revocation_key("", manifest_id))


def find_file(state: State, group: str, name: str) -> File:
    file = state.files.get(group, name)
    if file is None:
        raise RuleError(Error.FILE_NOT_FOUND, group=group, name=name)
    return file


def find_version(state: State, group: str, name: str, number: int | None) -> File:
    """Return a version of a file, or the head if `number` is None. Raises `RuleError` if it is missing."""
    current = find_file(state, group, name)
    if number is None:
        return current
    if (version := state.version(group, name, number)) is None:
        raise RuleError(Error.VERSION_NOT_FOUND, group=group, name=name, version=number)
    return version


def is_owner_or_admin(file: File, user: str, member: Member) -> bool:
    return user == file.owner or member.is_admin


def is_maintainer(file: File, user: str, member: Member) -> bool:
    """Return whether the user is the file's owner, an admin or an access key.

    A key with write access may replace any file, so that a rotated key can continue the files of its
    predecessor.
    """
    return is_owner_or_admin(file, user, member) or member.is_key


def may_replace(state: State, group: str, file: File, user: str, member: Member) -> bool:
    group_editors = state.groups[group].settings.editors
    return "all" in (file.editors, group_editors) or is_maintainer(file, user, member)


def require_owner_or_admin(name: str, file: File, user: str, member: Member) -> None:
    if not is_owner_or_admin(file, user, member):
        raise RuleError(Error.FILE_OWNER_REQUIRED, owner=file.owner, name=name)


def reserve_revocations(state: State, group: str, user: str, member: Member, count: int) -> None:
    """Ensure that the user may add `count` revocations to the group. Raises `RuleError` otherwise.

    Only removals by regular members count against the group's limit, and members who have removed few files
    may exceed it by half. Admins are never rejected, so that cleaning up after a leaked key cannot block
    further removals. Instead, once the group has twice the limit in total, an admin's removal evicts the
    oldest file revocations. Peers that were online have already applied those revocations, and other peers
    learn of the removals from the file list.
    """
    limit, rows = limits.REVOCATIONS_PER_GROUP_MAX, state.revocations.rows(group)
    if member.is_admin:
        if (excess := len(rows) + count - 2 * limit) > 0:
            of_files = ((row.epoch, key) for key, row in rows.items() if row.manifest_id)
            # Evict an extra tenth of the limit, so that this scan is rare.
            for _, key in heapq.nsmallest(excess + limit // 10, of_files):
                state.revocations.drop(group, key)
        return
    has_removed_few = state.file_revocation_counts.get(author_key(group, user), 0) + count <= limit // 10
    allowed = limit + limit // 2 if has_removed_few else limit
    if state.file_revocation_counts.get(group, 0) + count > allowed:
        raise RuleError(Error.TOO_MANY_REMOVALS, group=group)


def revoke_unreferenced_manifests(
    state: State, draft: Draft, group: str, manifest_ids: list[str], charged_to: str, expires_ms: int
) -> list[str]:
    """Revoke the tokens for the given manifests that the group no longer shares, and return their ids.

    `charged_to` is the member whose quota the revocations use, or "" for an admin.
    """
    revoked = [
        manifest_id for manifest_id in manifest_ids if not state.references_manifest(group, manifest_id)
    ]
    for manifest_id in revoked:
        revoke_tokens(
            state, draft, group, manifest_id=manifest_id, charged_to=charged_to, expires_ms=expires_ms
        )
    return revoked


def _list_as_removed(state: State, draft: Draft, command: RemoveFile) -> None:
    """Record a removed file so that admins can restore it, and note which replicas store it.

    A replica also retains a file whose record was evicted from a full list.
    """
    group, name = command.group, command.name
    versions = tuple(state.history(group, name))
    replicas = [peer_id for peer_id in state.replicas.rows(group) if not state.is_tombstoned(group, peer_id)]
    holders: set[str] = set()
    for version in versions:
        swarm_entries = state.swarm_entries.rows(swarm_key(group, name, version.manifest_id)).select(replicas)
        holders.update(peer_id for peer_id, swarm_entry in swarm_entries.items() if swarm_entry.is_in_replica)
    removed = RemovedFile(
        name,
        versions,
        command.actor,
        command.at_ms,
        holders=tuple(sorted(holders)),
    )
    state.removed_files.put(group, str(draft.revision), removed)
    total, limit = state.removed_version_counts.get(group, 0), limits.REMOVED_VERSIONS_PER_GROUP_MAX
    if total > limit:
        _evict_removed_files(state, group, total - limit)


def _evict_removed_files(state: State, group: str, version_count: int) -> None:
    """Evict the oldest removed files of the user who removed the most, until `version_count` versions are freed."""
    rows = state.removed_files.rows(group)
    counts: Counter[str] = Counter()
    for row in rows.values():
        counts[row.removed_by] += len(row.versions)
    top_remover = max(sorted(counts), key=counts.__getitem__)
    for key in sorted((key for key, row in rows.items() if row.removed_by == top_remover), key=int):
        version_count -= len(state.removed_files.drop(group, key).versions)
        if version_count <= 0:
            break


@rule
def remove_file(state: State, command: RemoveFile, draft: Draft) -> Any:
    group, name = command.group, command.name
    actor = require_trusted_member(state, group, command.actor)
    file = find_file(state, group, name)
    require_owner_or_admin(name, file, command.actor, actor)
    reserve_revocations(state, group, command.actor, actor, len(state.history(group, name)))

    _list_as_removed(state, draft, command)
    unlisted, charged_to = state.drop_file(group, name), "" if actor.is_admin else command.actor
    revoked = revoke_unreferenced_manifests(
        state, draft, group, unlisted, charged_to, command.token_expiry_ms
    )
    mark_name_unused(state, group, name, file.number)
    value = {
        "file_id": file.first_revision,
        "manifest_id": file.manifest_id,
        "epoch": draft.revision,
        "revoked_manifest_ids": revoked,
    }
    draft.emit("file.removed", file_event_path(group, name), value)
    if command.actor != file.owner:
        log_action(state, draft, group, command.at_ms, command.actor, "remove_file", name=name)
    return {"manifest_id": file.manifest_id}
