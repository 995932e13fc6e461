"""The `rollout` RPC handler, which reports how many of the devices that sync a group have a version."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Final

import msgspec

from cluster.api import types as t
from peer.rpc.host import Count, Host, handles
from peer.rpc.shares.references import resolve_reference
from peer.rpc.shares.sync_wait import publish_saves, publishing_folders
from state_machine.schema.names import ACCESS_KEY_NAME_PATTERN, is_tag
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import ConflictError, NotFoundError, UnavailableError, UnfinishedError, usage_error
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.values import parse_shared_name

POLL_SECONDS: Final = 0.2  # The initial polling interval.
POLL_SECONDS_MAX: Final = 2.0
NAMED_MAX: Final = 10  # The most devices that an error lists.


@handles(Client.rollout)
async def rollout(
    host: Host,
    shared: str,
    key: str,
    wait: bool,
    expect: Count,
    timeout_seconds: Annotated[float, msgspec.Meta(ge=0)] | None,
    on_progress: Callable[[r.Rollout], None],
    on_note: r.OnNote,
) -> r.Rollout:
    # The value may be the key's secret, so the error does not repeat it.
    if key and not re.fullmatch(ACCESS_KEY_NAME_PATTERN, key):
        raise usage_error(
            "That is not the name of an access key.", "Pass the key's name, as in: --key servers"
        )
    if expect and not wait:
        raise usage_error("--expect requires --wait.", "Add: --wait")
    group, typed = parse_shared_name(shared)
    started_at = asyncio.get_running_loop().time()
    name, version = await resolve_reference(host, group, typed)
    suffix = typed.removeprefix(f"{name}@")
    tag = suffix if version and is_tag(suffix) else ""
    report = await _ask(host, group, name, version, key, tag)
    if not wait:
        return report
    if version is None and (folders := await publishing_folders(host, group, name)):
        for warning in await publish_saves(await host.engine(), folders, timeout_seconds):
            on_note(warning)
        report = await _ask(host, group, name, None, key, tag)
    pause_seconds, is_stale = POLL_SECONDS, False
    with suppress(TimeoutError):
        async with asyncio.timeout_at(None if timeout_seconds is None else started_at + timeout_seconds):
            while not _has_ended(report, expect):
                on_progress(report)
                pause_seconds = min(pause_seconds * 1.1, POLL_SECONDS_MAX)
                await asyncio.sleep(pause_seconds)
                try:
                    report = await _ask(host, group, name, report.version, key, tag)
                    is_stale = False
                except UnavailableError:
                    is_stale = True
            return report
    stale_note = " No tracker has been reachable since then." if is_stale else ""
    expected = f" Expected at least {expect}." if report.done < expect else ""
    again = _again(report, wait=True, expect=expect)
    raise UnfinishedError(
        f"Timed out. {report.summary}{expected}{stale_note}",
        code="timeout",
        details=_details(report),
        hint=f"The rollout continues. To wait again: {again}",
    )


async def _ask(host: Host, group: str, name: str, version: int | None, key: str, tag: str) -> r.Rollout:
    return (await host.read(t.ShowRollout(group, name, version=version, key_name=key, tag=tag))).rollout


def _has_ended(report: r.Rollout, expect: int) -> bool:
    """Return whether the rollout has succeeded, or False while it is in progress. Raises `TrimaranError` if it failed.

    A device that went offline recently may be restarting, so it is waited for unless another device has failed. The
    same holds for devices that have yet to report, while fewer than `expect` are done.
    """
    if report.fetching:
        return False
    if report.failed:
        names = [device.label for device in report.devices if device.sync_status == "failed"]
        # The trackers count these devices, but do not list them.
        names += [""] * (report.failed - len(names))
        rollback = command_line("restore", f"{report.group}/{report.name}", previous=True)
        if report.tag:
            rollback = command_line("tag", f"{report.group}/{report.name}@N", report.tag, move=True)
        raise ConflictError(
            f"The rollout failed on {format_names(names)}. {report.summary}",
            code="rollout-failed",
            details=_details(report),
            hint=f"If the version is faulty, publish a fix, or roll back with `{rollback}`. "
            f"Otherwise fix the cause on that device, and check again: {_again(report)}",
        )
    if report.offline > report.long_offline or report.done < expect:
        return False
    if report.is_list_full:
        raise ConflictError(
            f"The result of the rollout is unknown. {report.summary}",
            code="list-full",
            hint=f"An admin can find the key with too many devices and revoke it: {command_line('key list', report.group)}",
        )
    if not report.done:
        raise NotFoundError(
            f"No online device{report.key_phrase} syncs {report.group}/{report.name}.",
            code="no-syncing-devices",
            details=_details(report),
            hint=report.sync_hint,
        )
    return True


def _details(report: r.Rollout) -> tuple[str, ...]:
    behind = [device for device in report.devices if device.sync_status not in ("done", "unwanted")]
    lines = [f"{device.label}: {device.description}" for device in behind[:NAMED_MAX]]
    more = report.failed + report.fetching + report.offline - len(lines)
    return (*lines, f"and {more} more") if more else tuple(lines)


def _again(report: r.Rollout, *, wait: bool = False, expect: int = 0) -> str:
    version = f"{report.group}/{report.name}@{report.tag or report.version}"
    return command_line("rollout", version, key=report.key or None, wait=wait, expect=expect or None)
