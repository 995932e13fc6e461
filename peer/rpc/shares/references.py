"""Resolves the names of versions: NAME@N, NAME@TAG, NAME@HASH, and NAME at a time.

A share's own name may contain "@", as in `logo@2x.png`. The trackers never let such a name and a tag coincide, and
accept no new name that ends in a hash.
"""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from cluster.api import types as t
from cluster.client.errors import Unavailable
from peer.rpc.host import Host, handles
from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_3
from state_machine.schema.names import is_sha256, is_tag
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import ConflictError, NotFoundError, UnavailableError, usage_error
from trimaran.formatting import format_names, format_time
from trimaran.hints import command_line
from trimaran.structs import convert_struct
from trimaran.values import parse_path_in_group, split_version


class Reference(NamedTuple):
    name: str
    number: int | None  # None is the current version.


async def resolve_reference(host: Host, group: str, typed: str) -> Reference:
    """Return the share and the version that a user means. Only a tag or a hash is looked up. Raises `TrimaranError`."""
    name, _, suffix = typed.rpartition("@")
    if not name or not (is_tag(suffix) or is_sha256(suffix)) or split_version(typed)[1]:
        return Reference(*split_version(typed))
    if (head := await _find_head(host, group, name)) is None:
        return Reference(typed, None)
    if suffix in head.tags:
        return Reference(name, head.tags[suffix])
    hint = f"To list the versions: {command_line('log', f'{group}/{name}')}"
    if is_sha256(suffix):
        versions = (
            [head] if head.manifest_id == suffix else (await host.read(t.ListVersions(group, name))).versions
        )
        for version in reversed(versions):
            if version.manifest_id == suffix:
                return Reference(name, version.version)
        raise NotFoundError(
            f"{group}/{name} has no version with the hash {suffix}.", code="not-found", hint=hint
        )
    if await _find_head(host, group, typed) is None:
        raise unknown_tag(head, suffix)
    return Reference(typed, None)


async def version_to_read(host: Host, group: str, typed: str) -> t.FileView:
    """Return the version that a user means, for a caller that may look up thousands of its files.

    A plain name and a tag can move, so they always cost a request to the trackers. A number or a hash normally costs
    none. Raises `TrimaranError`.
    """
    downloads = (await host.engine()).downloads
    name, _, suffix = typed.rpartition("@")
    if is_sha256(suffix) and (version := downloads.watched_version(group, name, suffix)):
        return version
    name, number = await resolve_reference(host, group, typed)
    watched = None if number is None else downloads.watched_version(group, name, number)
    return watched or await downloads.watch_version(group, name, number)


async def check_tag(host: Host, tag: str) -> None:
    """Raise `TrimaranError` unless a tag is valid, and the trackers support tags."""
    if not is_tag(tag):
        raise usage_error(
            f"“{tag[:100]}” cannot be a tag.",
            f"Use up to {limits.TAG_CHARS_MAX} ASCII letters, digits and ._+-, as in v1.0. A number alone would be a version.",
        )
    if (await host.read(t.Status())).cluster_version < CLUSTER_VERSION_1_3:
        raise ConflictError(
            "Tags need release 1.3 on all trackers. Nothing was changed.",
            code="unsupported",
            hint=f"Upgrade them, and let each connect once. To list them: {command_line('cluster status')}",
        )


def unknown_tag(head: t.FileView, tag: str) -> NotFoundError:
    known = f"Its tags are {format_names(list(reversed(head.tags)))}." if head.tags else "It has no tags."
    if tag in head.tagged_by:
        known = (
            f"Its version was withdrawn. The name stays reserved until it is set again or deleted. {known}"
        )
    return NotFoundError(
        f"{head.group}/{head.name} has no tag {tag}.",
        code="no-such-tag",
        hint=f"{known} A hash needs all 64 digits. To list the versions: {command_line('log', f'{head.group}/{head.name}')}",
    )


async def _find_head(host: Host, group: str, name: str) -> t.FileView | None:
    engine = await host.engine()
    view = engine.agent.views.by_name(group)
    # During an outage, a known share with a longer name shows at once that this one is not meant.
    may_give_up = (
        view is not None
        and view.by_name(name) is None
        and any(head.name.startswith(f"{name}@") for head in view.shares.values())
    )
    lookup = engine.downloads.find_version(group, name)
    try:
        return await (engine.agent.fail_fast(lookup) if may_give_up else lookup)
    except NotFoundError:
        return None
    except Unavailable, UnavailableError:
        if not may_give_up:
            raise
        return None


def tags_of(head: t.FileView, number: int) -> dict[str, int]:
    """Return the tags of one version."""
    return {tag: tagged for tag, tagged in head.tags.items() if tagged == number}


def unix_time(version: t.FileView | r.SharedFile) -> float:
    return datetime.fromisoformat(version.shared_at).timestamp()


@handles(Client._resolve)
async def resolve(host: Host, shared: str, at: float | None) -> r.ResolvedVersion:
    group, typed, path = parse_path_in_group(shared)
    name, number = await resolve_reference(host, group, typed)
    downloads, is_exact = (await host.engine()).downloads, True
    if at is None:
        head = await downloads.find_version(group, name)
        version = (
            head if number in (None, head.version) else await downloads.find_version(group, name, number)
        )
    elif number is not None:
        raise usage_error("Specify either a version or a time.")
    else:
        versions = (await host.read(t.ListVersions(group, name))).versions
        head, earlier = versions[-1], [listed for listed in versions if unix_time(listed) <= at]
        if not earlier:
            raise NotFoundError(
                f"{group}/{name} has no version of that time. Its oldest is of {format_time(versions[0].shared_at)}.",
                code="not-found",
            )
        version = earlier[-1]
        is_exact = version is head or any(listed.parent_id == version.version_id for listed in versions)
    tags = tags_of(head, version.version)
    return convert_struct(version, r.ResolvedVersion, path=path, is_exact=is_exact, tags=tags)
