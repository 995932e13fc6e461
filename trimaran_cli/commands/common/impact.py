"""Warnings for commands that revoke access: a dry run and a confirmation before the change, and a summary after it.

The dry run is advisory: the trackers check the change itself.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from trimaran.errors import TrimaranError, UnavailableError, usage_error
from trimaran.formatting import format_count, format_names, format_time, format_user
from trimaran.hints import command_line
from trimaran.reports import AccessKey, Controller, Impact, UnconfirmedPeers
from trimaran_cli.output import Output

from .prompts import confirm


def dry_run(out: Output, fetch_impact: Callable[[], Impact], *, yes: bool) -> Impact:
    """Return the impact of a change, and warn about the files that would lose their last copy.

    If the dry run fails, the impact is empty. Without `yes`, an outage raises `UnavailableError` instead.
    """
    impact = Impact()
    try:
        impact = fetch_impact()
    except UnavailableError:
        if not yes:
            raise  # Otherwise a short outage would skip the confirmation.
    except TrimaranError:
        pass  # The change itself fails with a more useful error.
    out.text_note(*impact.last_copies)
    return impact


@contextmanager
def revoking_keys(out: Output, keys: list[AccessKey], *, yes: bool, question: str = "") -> Iterator[None]:
    """Wrap a change that revokes these access keys: confirm it first, and report the revoked keys afterwards.

    This revokes nothing itself: the `with` block makes the change. Without `yes`, the cases are:

    - On a terminal, the user is asked if a key has online devices, or if there is a `question`.
    - Without a terminal, online devices cause a `UsageError`. Otherwise the change goes ahead unconfirmed,
      even if there is a `question`.

    If the block raises, nothing is reported.
    """
    online = sum(key.running for key in keys)
    names = format_names([f"{key.name} of {key.group} ({key.running} online)" for key in keys], shown=10)
    effect = f"{format_count(len(keys), 'access key')}: {names}."
    if online and not yes and not sys.stdin.isatty():
        raise usage_error(
            f"This would disconnect {format_count(online, 'device')} by revoking {effect} Nothing was done.",
            "To go ahead, add --yes. Or give the devices another key first: "
            + command_line("key create", keys[0].group, name="NAME"),
            code="keys-in-use",
        )
    if online or question:
        warning = f"This revokes {effect} " if keys else ""
        confirm(warning + (question or "Continue?"), yes=yes)
    yield
    if keys:
        out.note(f"Revoked {effect}")
    if online:
        out.note(f"Disconnected {format_count(online, 'device')}, which `rollout` no longer counts.")


def note_unconfirmed_peers(out: Output, unconfirmed: UnconfirmedPeers | None, removed: str) -> None:
    """Warn about the devices that may still serve a removed member or device. `unconfirmed` is None if that is unknown."""
    if unconfirmed is None:
        out.note("Could not check which devices have confirmed the removal.")
    elif unconfirmed.peers and unconfirmed.until:
        names = format_names(
            [f"{format_user(peer.user)} ({peer.peer_id[:12]})" for peer in unconfirmed.peers], shown=10
        )
        out.note(
            f"These devices have not confirmed the removal: {names}. They may send files to {removed} until they "
            f"reach a tracker, or at the latest until {format_time(unconfirmed.until)}."
        )


def former_controller_lines(controller: Controller) -> list[str]:
    """Say that a former member still controls the cluster, and how to end that."""
    return [
        f"{controller.user} is no longer in {controller.group}, but still has control. {controller.description}",
        controller.next_step,
    ]
