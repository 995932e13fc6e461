"""The verb `rollout`: how far the followers of a group are with a version, and the wait until all have it."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Final

import msgspec

from cluster.api import types as t
from peer.verbs.host import Host, performs
from state_machine.names import ACCESS_KEY_NAME_PATTERN
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import ConflictError, NotFoundError, UnavailableError, UnfinishedError, usage_error
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.values import parse_shared_name, split_version

ASK_SECONDS: Final = 0.2  # between two questions to the trackers, at first
ASK_SECONDS_MAX: Final = 2.0
NAMED_MAX: Final = 10  # computers in an error


@performs(Client.rollout)
async def rollout(
    host: Host,
    shared: str,
    key: str,
    wait: bool,
    timeout_seconds: Annotated[float, msgspec.Meta(ge=0)] | None,
    on_progress: Callable[[r.Rollout], None],
) -> r.Rollout:
    if key and not re.fullmatch(ACCESS_KEY_NAME_PATTERN, key):  # it may be the secret, so it is not repeated
        raise usage_error("That is not the name of an access key.", "Give the name, like: --key servers")
    group, typed = parse_shared_name(shared)
    started_at = asyncio.get_running_loop().time()
    name, version = split_version(typed)
    report = await _ask(host, group, name, version, key)
    if not wait:
        return report
    pause_seconds, is_stale = ASK_SECONDS, False
    with suppress(TimeoutError):
        async with asyncio.timeout_at(None if timeout_seconds is None else started_at + timeout_seconds):
            while not _has_ended(report):
                on_progress(report)
                await asyncio.sleep(pause_seconds := min(pause_seconds * 1.1, ASK_SECONDS_MAX))
                try:
                    report, is_stale = await _ask(host, group, name, report.version, key), False
                except UnavailableError:
                    is_stale = True
            return report
    raise UnfinishedError(
        f"The time is over. {report.sentence}{' Since then no tracker has answered.' * is_stale}",
        code="timeout",
        details=_details(report),
        hint=f"The rollout goes on. To wait again: {_again(report, wait=True)}",
    )


async def _ask(host: Host, group: str, name: str, version: int | None, key: str) -> r.Rollout:
    """Raises TrimaranError."""
    answer = await host.read(t.ShowRollout(group, name, version=version, key_name=key))
    return msgspec.structs.replace(msgspec.convert(answer, r.Rollout, from_attributes=True), key=key)


def _has_ended(report: r.Rollout) -> bool:
    """Whether the rollout has succeeded. Raises TrimaranError if it has failed.

    A computer that is off may be restarting, so it is waited for, but not when the answer is known without it.
    """
    if report.fetching:
        return False
    if report.failed:
        names = [each.label for each in report.followers if each.standing == "failed"]
        names += [""] * (report.failed - len(names))  # those that the trackers have only counted
        raise ConflictError(
            f"The rollout has failed on {format_names(names)}. {report.sentence}",
            code="rollout-failed",
            details=_details(report),
            hint="A failed command or download is tried again. Local changes, a pause and a version that was chosen by hand "
            f"must be undone on that computer. To look again: {_again(report)}",
        )
    if report.off > report.long_off:
        return False
    if report.is_list_full:
        raise ConflictError(
            f"Nobody can tell whether the rollout has succeeded. {report.sentence}",
            code="list-full",
            hint=f"An admin can see which key has too many computers, and revoke it: {command_line('key list', report.group)}",
        )
    if not report.done:
        raise NotFoundError(
            f"{report.group}/{report.name} has no follower{report.key_words} that is on and wants it.",
            code="no-followers",
            details=_details(report),
            hint=report.how_to_follow,
        )
    return True


def _details(report: r.Rollout) -> tuple[str, ...]:
    behind = [each for each in report.followers if each.standing not in ("done", "unwanted")]
    lines = [f"{each.label}: {each.words}" for each in behind[:NAMED_MAX]]
    more = report.failed + report.fetching + report.off - len(lines)
    return (*lines, f"and {more} more") if more else tuple(lines)


def _again(report: r.Rollout, *, wait: bool = False) -> str:
    version = f"{report.group}/{report.name}@{report.version}"
    if wait:
        return command_line("rollout", version, key=report.key or None, wait=True)
    return command_line("rollout", version, key=report.key or None)
