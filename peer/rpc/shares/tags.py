"""The RPC handlers that set and delete tags. A version gets a tag only once a device that stays has its content."""

from __future__ import annotations

from contextlib import AsyncExitStack

from msgspec.structs import replace

from cluster.api import types as t
from peer.rpc.admin import groups
from peer.rpc.host import Host, Seconds, handles
from peer.rpc.shares import replica_wait
from peer.rpc.shares.references import check_tag, resolve_reference, tags_of, unknown_tag
from peer.rpc.shares.sync_wait import publish_saves, publishing_folders
from peer.sharing.file_rights import FilePermissions
from state_machine import commands as c
from state_machine.schema.names import is_key_user
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import ConflictError, DeniedError, NotFoundError
from trimaran.formatting import add_replica_command
from trimaran.hints import command_line
from trimaran.structs import convert_struct
from trimaran.values import parse_shared_name


@handles(Client.tag)
async def set_tag(
    host: Host, shared: str, tag: str, move: bool, timeout_seconds: Seconds | None, on_progress: r.OnProgress
) -> r.TagResult:
    await check_tag(host, tag)
    group, typed = parse_shared_name(shared)
    name, number = await resolve_reference(host, group, typed)
    engine, warnings = await host.engine(), []
    if number is None:  # The user means the files that they see.
        warnings = await publish_saves(engine, await publishing_folders(host, group, name), timeout_seconds)
    head = (await host.read(t.ShowFile(group, name))).file
    version = (await host.read(t.ShowFile(group, name, version=number or head.version))).file
    previous = head.tags.get(tag, 0)
    if previous not in (0, version.version) and not move:
        raise _taken(head, tag)
    await _require_editor(host, head)
    async with AsyncExitStack() as keeping:
        if not is_key_user(engine.signed_in_as):
            await keeping.enter_async_context(engine.tagged_versions.keep(version, on_progress))
        elif not tags_of(head, version.version):
            await _require_replica(host, group)
            await replica_wait.wait_for_replicas(
                host, convert_struct(version, r.ShareResult), timeout_seconds, on_progress, needs_all=False
            )
        return replace(await _change(host, version, tag, version.version, previous), warnings=warnings)


@handles(Client.untag)
async def delete_tag(host: Host, shared: str, tag: str) -> r.TagResult:
    await check_tag(host, tag)
    group, typed = parse_shared_name(shared)
    name, number = await resolve_reference(host, group, typed)
    head = (await host.read(t.ShowFile(group, name))).file
    if tag not in head.tagged_by:
        raise unknown_tag(head, tag)
    number = number or head.tags.get(tag, 0)  # 0 if only the name is left of the tag.
    version = (await host.read(t.ShowFile(group, name, version=number))).file if number else head
    return await _change(host, version, tag, 0, number)


@handles(Client.tags)
async def list_tagged(host: Host, shared: str) -> list[r.ResolvedVersion]:
    group, typed = parse_shared_name(shared)
    name, number = await resolve_reference(host, group, typed)
    versions = (await host.read(t.ListVersions(group, name))).versions
    tagged = set(versions[-1].tags.values())
    return [
        convert_struct(version, r.ResolvedVersion, tags=tags_of(versions[-1], version.version))
        for version in versions
        if version.version in tagged and number in (None, version.version)
    ]


async def _change(host: Host, version: t.FileView, tag: str, number: int, previous: int) -> r.TagResult:
    head = (await host.write(c.SetTag(version.group, version.name, tag, number, previous))).file
    views = (await host.engine()).agent.views
    if (view := views.by_name(head.group)) is not None:
        views.apply(view.key, head)
    return convert_struct(
        version, r.TagResult, tags=tags_of(head, version.version), previous_version=previous
    )


async def check_new_tag(host: Host, group: str | None, name: str, tag: str) -> ConflictError | None:
    """Raise `TrimaranError` if the next version of a share cannot get a tag. `group` is None if it is yet to be created.

    If the current version has the tag, returns the error to raise unless the next one has the same content.
    """
    await check_tag(host, tag)
    if group is None:
        return None
    try:
        head = (await host.read(t.ShowFile(group, name))).file
    except NotFoundError:
        head = None
    if head is not None and tag in head.tags:
        error = _taken(head, tag)
        error.hint = "Choose another tag, or share without one, and then use `tag --move`."
        if head.tags[tag] != head.version:
            raise error
        return error
    if is_key_user((await host.engine()).signed_in_as):
        await _require_replica(host, group)
    return None


def _taken(head: t.FileView, tag: str) -> ConflictError:
    return ConflictError(
        f"{head.group}/{head.name}@{tag} is version {head.tags[tag]} already. Nothing was changed.",
        code="tag-exists",
        hint="To move the tag, add --move.",
    )


async def _require_editor(host: Host, head: t.FileView) -> None:
    """Fail before the version is downloaded."""
    engine = await host.engine()
    await groups.reject_reader(host, head.group)
    if not (await FilePermissions.fetch(engine.client, head.group, engine.signed_in_as)).may_replace(head):
        raise DeniedError(
            f"Only those who may publish {head.group}/{head.name} can tag it.",
            code="denied",
            hint=f"Its owner can let all members edit it: {command_line('sync editors', f'{head.group}/{head.name}', 'all')}",
        )


async def _require_replica(host: Host, group: str) -> None:
    if not await replica_wait.has_other_replica(host, group):
        raise ConflictError(
            f"{group} has no replica to keep a version that an access key tags. Nothing was changed.",
            code="no-replica",
            hint=f"Tag it from a member's device, or first add a replica: {add_replica_command(group)}",
        )
