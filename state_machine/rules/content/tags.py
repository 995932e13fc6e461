"""The rule that sets a tag, and the check that keeps NAME@TAG and NAME@HASH from naming another file.

A file's name may contain "@", as in `logo@2x.png`, and clients rely on NAME@TAG having only one meaning.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_3
from state_machine.commands import SetTag
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.audit_log import log_action
from state_machine.rules.permissions import require_writer
from state_machine.rules.registry import rule
from state_machine.schema.names import is_key_user, is_sha256, is_tag
from state_machine.state.meter import metered
from state_machine.state.rows import File, Member, Tag, file_key, replica_key, swarm_key
from state_machine.state.state import State

from . import files


@rule
def set_tag(state: State, command: SetTag, draft: Draft) -> Any:
    group, name, user = command.group, command.name, command.actor
    actor = require_writer(state, group, user)
    if not is_tag(command.tag):
        raise RuleError(Error.INVALID_TAG, tag=command.tag)
    current = files.find_file(state, group, name)
    if not files.may_replace(state, group, current, user, actor):
        raise RuleError(Error.CANNOT_TAG_FILE, group=group, name=name, owner=current.owner)
    before = current.tag(command.tag)
    number = before.number if before else 0
    # After a restore of the cluster, setting a tag to the same version confirms it.
    is_restored = before is not None and before.revision < state.timelines.era_revision
    if number == command.version and not (is_restored or (before and not number)):
        return {"file": files.file_document(state, group, name, current)}
    if number not in (command.expected, command.version):
        raise RuleError(
            Error.TAG_CHANGED,
            group=group,
            name=name,
            tag=command.tag,
            version=number,
            is_new=not command.expected,
        )
    if before and before.set_by != user and not files.is_maintainer(current, user, actor):
        raise RuleError(Error.CANNOT_CHANGE_TAG, tag=command.tag, set_by=before.set_by)

    tags = [tag for tag in current.tags if tag is not before]
    if command.version:
        _check_target(state, command, current, actor)
        tags.append(Tag(command.tag, command.version, user, draft.revision))
        _check_count(command, current, tags, actor)
    view = files.put_current_version(
        state, group, name, replace(current, tags=tuple(tags), tags_revision=draft.revision)
    )
    draft.emit("file.changed", files.file_event_path(group, name), view)
    log_action(
        state,
        draft,
        group,
        command.at_ms,
        user,
        "set_tag" if command.version else "delete_tag",
        name=name,
        tag=command.tag,
        version=command.version or number,
    )
    return {"file": view}


def _check_target(state: State, command: SetTag, current: File, actor: Member) -> None:
    group, name = command.group, command.name
    version = files.find_version(state, group, name, command.version)
    if state.files.get(group, reference := f"{name}@{command.tag}") is not None:
        raise RuleError(Error.NAME_IS_REFERENCE, reference=reference, name=name)
    is_tagged = any(tag.number == version.number for tag in current.tags)
    if actor.is_key and not is_tagged and not _is_on_replica(state, group, name, version):
        raise RuleError(Error.TAG_NEEDS_REPLICA, group=group, name=name, version=version.number)


def _is_on_replica(state: State, group: str, name: str, version: File) -> bool:
    key = swarm_key(group, name, version.manifest_id)
    return any(
        replica.is_accepted
        and not replica.is_stopped
        and state.claims.get(replica_key(group, peer_id), name) is not None
        and (entry := state.swarm_entry(key, peer_id)) is not None
        and entry.is_in_replica
        for peer_id, replica in state.replicas.rows(group).items()
    )


def _check_count(command: SetTag, current: File, tags: list[Tag], actor: Member) -> None:
    limit, own_limit = limits.TAGS_PER_FILE_MAX, limits.TAGS_PER_FILE_AND_MEMBER_MAX
    if len(tags) > limit:
        raise RuleError(Error.TOO_MANY_TAGS, group=command.group, name=command.name, limit=limit)
    own_count = sum(tag.set_by == command.actor for tag in tags)
    if own_count > own_limit and not files.is_maintainer(current, command.actor, actor):
        raise RuleError(Error.TOO_MANY_TAGS, group=command.group, name=command.name, limit=own_limit)


def _is_admin(state: State, group: str, user: str) -> bool:
    member = state.members.get(group, user)
    return member is not None and member.is_admin


def check_name_is_free(state: State, group: str, name: str, file: File, user: str, member: Member) -> None:
    """Raise `RuleError` if a file cannot get a name, because that would change what a tag or a hash refers to.

    A tag that does not exist yet is reserved for the other file's owner, admins and access keys, whichever
    file came first.
    """
    if state.cluster_version < CLUSTER_VERSION_1_3:
        return
    for longer in sorted(metered(state.names_by_stem.get(file_key(group, name), ()))):
        word, owner = longer.removeprefix(f"{name}@"), files.find_file(state, group, longer).owner
        is_trusted = owner == file.owner or is_key_user(owner) or _is_admin(state, group, owner)
        if file.tag(word) or (is_tag(word) and not is_trusted):
            raise RuleError(Error.NAME_IS_REFERENCE, reference=longer, name=name)
    other_name, _, suffix = name.rpartition("@")
    other = state.files.get(group, other_name)
    is_reserved = (
        other is not None
        and is_tag(suffix)
        and (other.tag(suffix) is not None or not files.is_maintainer(other, user, member))
    )
    if is_reserved or (other_name and is_sha256(suffix)):
        raise RuleError(Error.NAME_IS_REFERENCE, reference=name, name=other_name)
