"""The warnings that `status` shows about access keys that have expired or expire soon."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from trimaran.formatting import format_count, format_time
from trimaran.hints import NEW_KEY, command_line

WARNING_TIME_MAX: Final = timedelta(weeks=1)


def expires_soon(made_at: str, expires_at: str) -> bool:
    """Return whether a key is in both the last tenth of its lifetime and its last week. Times are RFC 3339."""
    made, end = datetime.fromisoformat(made_at), datetime.fromisoformat(expires_at)
    return end - datetime.now(UTC) <= min(WARNING_TIME_MAX, (end - made) / 10)


def own_key_warnings(own: t.OwnPeersResponse) -> list[str]:
    """Return a warning if this device is logged in with an access key that expires soon."""
    if own.key_made_at and own.key_expires_at and expires_soon(own.key_made_at, own.key_expires_at):
        return [f"The access key of this device expires on {format_time(own.key_expires_at)}. {NEW_KEY}"]
    return []


async def admin_warnings(trackers: TrackerClient, groups: Iterable[str]) -> list[str]:
    """Return warnings about the keys of groups that the user administers.

    An expired key is reported only while it has recently seen devices. Tracker errors are ignored.
    """
    keys: list[t.InviteView] = []
    with suppress(TrackerError):  # A missing warning must not fail the command.
        for group in groups:
            keys += (await trackers.list_invites("key", group)).invites
    warnings = []
    for key in keys:
        if not key.expires_at:
            continue
        if key.is_expired and key.devices:
            state = f"has expired, which disconnected {format_count(key.devices, 'device')}"
        elif not key.is_expired and expires_soon(key.made_at, key.expires_at):
            state = (
                f"expires on {format_time(key.expires_at)}, with {format_count(key.running, 'device')} online"
            )
        else:
            continue
        making = command_line("key create", key.group, name="NAME")
        warnings.append(f"The access key {key.name} of {key.group} {state}. Create a new one: {making}")
    return warnings
