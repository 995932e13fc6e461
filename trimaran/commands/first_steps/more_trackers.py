"""Further trackers of a cluster that `trimaran start` has created: a link for another machine, and the tracker there.

`invite.py` and `join.py` call the functions.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager, suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from peer.api import Exit, TrimaranError
from state_machine.hints import command_line
from trimaran.background.peer import stop_peer
from trimaran.background.tracker import has_tracker, tracker_folder
from trimaran.common_options import CommonOptions
from trimaran.connections import tracker_client
from trimaran.errors import usage_error
from trimaran.formatting import format_count
from trimaran.operator_access import operator_client
from trimaran.output import Output

from .start import start_with_own_port

if TYPE_CHECKING:
    from cluster.client.client import TrackerClient

ADMITTED_SECONDS_MAX = 20.0
POLL_SECONDS = 0.2


def _client(common: CommonOptions, operator: str) -> AbstractAsyncContextManager[TrackerClient]:
    """A client with an operator's certificate. A home's tracker that came by a link has none, and shows its own."""
    from cluster.node.data_folder import DataFolder

    if operator or not has_tracker(common.home_folder):
        return operator_client(common, operator)
    node = DataFolder(tracker_folder(common.home_folder))
    if node.operator.exists():
        return operator_client(common, str(node.path))
    return tracker_client(common, certificate=(node.certificate, node.key))


async def invite_tracker(common: CommonOptions, operator: str, valid_seconds: int) -> None:
    """Print a link with which another machine gets a tracker of the cluster."""
    from cluster.api.group_links import TrackerLink, hash_of, new_secret, pin_of
    from cluster.api.types import TrackerLinkBody
    from cluster.node.config import load_config

    if not has_tracker(common.home_folder):
        raise usage_error(
            "This home has no tracker, so it cannot invite another one.",
            "Type this on a machine with a tracker. For a cluster that others run, its operators use: "
            f"{command_line('tracker invite', 'NODE', raft='HOST:PORT')}",
        )
    config = load_config(tracker_folder(common.home_folder), environment={})
    link = TrackerLink(config.http, new_secret(), pin_of(config.folder.ca.read_bytes()))
    async with _client(common, operator) as client:
        made = await client.create_tracker_link(
            TrackerLinkBody(secret_hash=hash_of(link.secret), valid_seconds=valid_seconds)
        )
    until = datetime.fromisoformat(made.expires_at).astimezone()
    out = Output.of(common)
    out.answer(
        {"id": made.link_id, "link": str(link), "expires_at": until.isoformat(timespec="seconds")},
        lambda: out.lines(
            f"Use this on one other machine that is usually on. It works once, until {until:%A %d %B, %H:%M}:",
            "",
            f"  {link}",
            "",
            f"Type there: {command_line('join')}",
            "Send it only to somebody whom you trust with all groups: who has a tracker can change everything.",
            f"To take it back: {command_line('invite', tracker=True, revoke=made.link_id)}",
        ),
    )


async def list_tracker_links(common: CommonOptions, operator: str) -> None:
    """Print the tracker links and invites whose machine is no member yet."""
    async with _client(common, operator) as client:
        links = (await client.list_tracker_links()).links
    out = Output.of(common)
    out.answer(
        [
            {
                "id": link.link_id,
                "made_by": link.made_by,
                "expires_at": link.expires_at,
                "used_by": link.used_by,
            }
            for link in links
        ],
        lambda: out.table(
            ("ID", "MADE BY", "UNTIL", "USED BY"),
            [(link.link_id, link.made_by, link.expires_at, link.used_by or "-") for link in links],
            empty="No tracker link can be used now.",
        ),
    )


async def revoke_tracker_link(common: CommonOptions, operator: str, link_id: str) -> None:
    """End a tracker link or an invite, or with `all` every one."""
    async with _client(common, operator) as client:
        links = (await client.list_tracker_links()).links
        done = await client.revoke_tracker_link(link_id)
    out = Output.of(common)
    out.answer(
        {"links_ended": done.links_ended, "revision": done.revision},
        f"{format_count(done.links_ended, 'tracker link')} can no longer be used.",
    )
    for link in links:
        if link.used_by is not None and link_id in ("all", link.link_id):
            out.note(
                f"{link.used_by} had used its link, and has the CA's key. "
                f"Replace that key: {command_line('cluster ca rotate')}"
            )


def check_has_no_tracker(home: Path) -> None:
    """Raise `TrimaranError` if this home has a tracker already."""
    if has_tracker(home):
        raise TrimaranError(
            "This home has a tracker already.",
            exit_code=Exit.CONFLICT,
            code="has-tracker",
            hint="Use the link on another machine: a second tracker helps only where it can fail alone.",
        )


async def run_new_tracker(common: CommonOptions) -> None:
    """Start the peer with the tracker that was just created, and wait until the cluster has admitted the tracker."""
    from cluster.api.tracker_health import health_in_words
    from cluster.api.types import StatusAnswer
    from cluster.client.errors import TrackerError
    from cluster.node.config import load_config

    await stop_peer(common.home_folder)
    await start_with_own_port(common)
    config = load_config(tracker_folder(common.home_folder), environment={})
    status: StatusAnswer | None = None
    async with tracker_client(common) as client:
        with suppress(TimeoutError):
            async with asyncio.timeout(ADMITTED_SECONDS_MAX):
                while status is None or not status.ready:
                    await asyncio.sleep(POLL_SECONDS)
                    with suppress(TrackerError):
                        status = await client.status(at=config.http)
    is_admitted = status is not None and status.ready
    trackers = {node.id: node.reachable for node in status.nodes} if status is not None else {}
    Output.of(common).answer(
        {"tracker": config.node_id, "address": config.http, "admitted": is_admitted},
        f"This machine now has a tracker of the cluster. {health_in_words(trackers)}"
        if is_admitted
        else f"This machine has a tracker, but the others have not reached it yet at {config.raft}. "
        "Allow that port in this machine's firewall; then the tracker joins by itself.",
    )
