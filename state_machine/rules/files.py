"""Rules for shared files: publishing, replacing and removing them. `machine.py` calls one for each command.

A replaced version is kept while its swarm has peers, so that running downloads finish. Removing a file ends the
swarms of all its versions. It also revokes the tokens for their manifests, unless another file of the group has
the same content.
"""

from __future__ import annotations

from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import asdict

from state_machine import limits
from state_machine.commands import PublishFile, RemoveFile
from state_machine.draft import Draft
from state_machine.levels import GUEST_GRANTS_LEVEL
from state_machine.names import file_name_bytes, is_sha256, name_fault, quoted
from state_machine.outcomes import Code
from state_machine.state.rows import File, Member, OldVersion, file_key, revocation_key, swarm_key
from state_machine.state.state import State
from state_machine.timestamps import rfc3339
from trimaran.hints import command_line

from .groups.members import log_action
from .permissions import require_member, revoke_tokens
from .swarms import remove_from_swarm


class FileInfo(Struct, frozen=True):
    """A file as the API shows it, in answers and in events."""

    group: str
    name: str
    kind: Literal["file", "folder"]
    size_bytes: int
    pieces: int
    piece_bytes: int
    algorithm: Literal["sha256", "blake3"]
    manifest_id: str
    seeders: int
    leechers: int
    shared_by: str
    shared_at: str
    file_id: int  # see `FileView`


def file_info(state: State, group: str, name: str, row: File) -> FileInfo:
    count = state.swarm_count(swarm_key(group, name, row.manifest_id))
    return FileInfo(
        group,
        name,
        row.kind,
        row.size_bytes,
        row.pieces,
        row.piece_bytes,
        row.algorithm,
        row.manifest_id,
        count.seeders,
        count.leechers,
        row.shared_by,
        rfc3339(row.shared_ms),
        row.first_revision or 0,
    )


def _check_form(draft: Draft, command: PublishFile) -> None:
    fault = name_fault(command.name, "file name")
    if fault is not None:
        raise draft.refusal(Code.INVALID, fault, "name", "Share it under another name.")
    name_bytes = file_name_bytes(command.name)
    if name_bytes > limits.FILE_NAME_BYTES_MAX:
        raise draft.refusal(
            Code.OVER_LIMIT,
            f"the file name has {name_bytes} bytes in UTF-8, more than {limits.FILE_NAME_BYTES_MAX}",
            "name",
            "Share it under a shorter name.",
        )
    if not is_sha256(command.manifest_id):
        raise draft.refusal(Code.INVALID, "a manifest's id is a SHA-256 in hex: 64 characters", "manifest_id")
    for field, value, low, high in (
        ("size_bytes", command.size_bytes, 0, limits.FILE_SIZE_BYTES_MAX),
        ("pieces", command.pieces, 0, limits.PIECES_PER_FILE_MAX),
        ("piece_bytes", command.piece_bytes, limits.PIECE_BYTES_MIN, limits.PIECE_BYTES_MAX),
    ):
        if value < low:
            raise draft.refusal(Code.INVALID, f"{field} is {value}, less than {low}", field)
        if value > high:
            raise draft.refusal(Code.OVER_LIMIT, f"{field} is {value}, more than {high}", field)
    if command.pieces * command.piece_bytes < command.size_bytes:
        raise draft.refusal(
            Code.INVALID,
            f"{command.pieces} pieces of {command.piece_bytes} bytes cannot hold {command.size_bytes} bytes",
            "pieces",
        )


def publish_file(state: State, command: PublishFile, draft: Draft) -> Any:
    group, name = command.group, command.name
    actor = require_member(state, draft, group, command.actor)
    _check_form(draft, command)
    before = state.files.get(group, name)
    if before is not None:
        if before.manifest_id == command.manifest_id:
            return {"manifest_id": before.manifest_id, "changed": False}
        _check_replace(draft, command, before, actor)
    elif len(state.files.rows(group)) >= (files_max := state.quota("files_per_group")):
        raise draft.refusal(
            Code.OVER_LIMIT,
            f"{quoted(group)} shares {files_max} files already",
            "name",
            "Remove another file from the group first.",
        )

    first_revision = draft.revision if state.level >= GUEST_GRANTS_LEVEL else None
    if before is not None:
        first_revision = before.first_revision
        _keep_old_version(state, draft, group, name, before, command.manifest_id)
    file = File(
        command.kind,
        command.size_bytes,
        command.pieces,
        command.piece_bytes,
        command.algorithm,
        command.manifest_id,
        command.actor,
        command.at_ms,
        draft.revision,
        first_revision,
    )
    state.put_file(group, name, file)
    # The same content may have been removed lately. Older tokens of members are valid for it again.
    if state.revocations.get(group, revocation_key("", command.manifest_id)) is not None:
        state.revocations.drop(group, revocation_key("", command.manifest_id))
    value = asdict(file_info(state, group, name, file))
    path = f"/groups/{group}/files/{name}"
    if before is None:
        draft.emit("file.published", path, value)
    else:
        draft.emit("file.replaced", path, {**value, "replaced_manifest_id": before.manifest_id})
    return {"manifest_id": file.manifest_id, "changed": True}


def _check_replace(draft: Draft, command: PublishFile, before: File, actor: Member) -> None:
    shown = f"{quoted(command.name)} in {quoted(command.group)}"
    if not command.replace:
        raise draft.refusal(
            Code.CONFLICT,
            f"{shown} already exists with other content, shared by {quoted(before.shared_by)}",
            "name",
            "Share it under another name (--name), or replace the file (--replace).",
        )
    if command.actor != before.shared_by and actor.role == "member":
        raise draft.refusal(
            Code.DENIED,
            f"only {quoted(before.shared_by)}, who shared {shown}, or an admin may replace it",
            hint="Share it under another name, or ask an admin of the group.",
        )


def _keep_old_version(
    state: State, draft: Draft, group: str, name: str, before: File, manifest_id: str
) -> None:
    """Keep the version `before`, which `manifest_id` replaces, if its swarm has peers."""
    key = file_key(group, name)
    if state.old_versions.get(key, manifest_id) is not None:
        # The old version becomes the current one again, with the same swarm.
        state.drop_old_version(group, name, manifest_id)
    if state.holdings.rows(swarm_key(group, name, before.manifest_id)):
        old = state.old_versions.rows(key)
        if len(old) >= limits.VERSIONS_PER_FILE_MAX:
            _, oldest = min((row.revision, old_id) for old_id, row in old.items())
            swarm = swarm_key(group, name, oldest)
            for peer_id in sorted(state.holdings.rows(swarm)):
                remove_from_swarm(state, draft, swarm, peer_id, "replaced too often")
        version = OldVersion(before.pieces, draft.revision)
        state.put_old_version(group, name, before.manifest_id, version)


def remove_file(state: State, command: RemoveFile, draft: Draft) -> Any:
    group, name = command.group, command.name
    actor = require_member(state, draft, group, command.actor)
    file = state.files.get(group, name)
    if file is None:
        raise draft.refusal(
            Code.NOT_FOUND,
            f"group {quoted(group)} shares no {quoted(name)}",
            "name",
            f"See what it shares: {command_line('files', 'GROUP')}",
        )
    if command.actor != file.shared_by and actor.role == "member":
        raise draft.refusal(
            Code.DENIED,
            f"only {quoted(file.shared_by)}, who shared {quoted(name)}, or an admin may remove it",
            hint="Ask an admin of the group.",
        )
    if len(state.revocations.rows(group)) >= limits.REVOCATIONS_PER_GROUP_MAX:
        raise draft.refusal(
            Code.OVER_LIMIT,
            f"too many files were removed from {quoted(group)} lately; each removal is kept until old tokens have expired",
            hint="Try again in some minutes.",
        )

    revoked = [
        manifest_id
        for manifest_id in state.drop_file(group, name)
        if not state.shares_manifest(group, manifest_id)
    ]
    for manifest_id in revoked:
        revoke_tokens(state, draft, group, manifest_id=manifest_id, expires_ms=command.token_expiry_ms)
    value = {
        "manifest_id": file.manifest_id,
        "epoch": draft.revision,
        "revoked_manifest_ids": revoked,
    }
    draft.emit("file.removed", f"/groups/{group}/files/{name}", value)
    if command.actor != file.shared_by:
        log_action(state, draft, group, command.at_ms, command.actor, "remove file", name)
    return {"manifest_id": file.manifest_id}
