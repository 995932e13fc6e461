"""Links that give another machine a tracker: `invite --tracker`. `trimaran join` uses one."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from datetime import datetime

from cluster.api.group_links import TrackerLink, hash_of, new_secret, pin_of
from cluster.api.types import INVITE_SECONDS, TrackerLinkBody
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.link_addresses import ONLY_HERE, addresses_for_link, is_only_here
from cluster.node.data_folder import DataFolder
from peer.errors import sentence
from peer.home.account import tracker_client
from peer.verbs.accounts import add_sign_in_to_tracker_link
from trimaran.errors import TrimaranError, usage_error
from trimaran.formatting import format_count, format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker, tracker_folder
from trimaran.processes import restart_peer
from trimaran_cli.common_options import CommonOptions
from trimaran_cli.operator_access import operator_client
from trimaran_cli.output import Output


def _client(common: CommonOptions, operator: str) -> AbstractAsyncContextManager[TrackerClient]:
    """A client with an operator's certificate. A home's tracker that came by a link has none, and shows its own."""
    restart_peer(common)
    if operator or not has_tracker(common.home_folder):
        return operator_client(common, operator)
    node = DataFolder(tracker_folder(common.home_folder))
    if node.operator.exists():
        return operator_client(common, str(node.path))
    return tracker_client(common, certificate=(node.certificate, node.key))


async def invite_tracker(common: CommonOptions, operator: str, valid_seconds: int | None) -> None:
    """Print a link with which another computer gets a tracker of the cluster."""
    if not has_tracker(common.home_folder):
        raise usage_error(
            "This home has no tracker, so it cannot invite another one.",
            "Type this on a computer with a tracker. For a cluster that others run, its operators use: "
            f"{command_line('tracker invite', 'NODE', raft='HOST:PORT')}",
        )
    pin = pin_of(DataFolder(tracker_folder(common.home_folder)).ca.read_bytes())
    async with _client(common, operator) as client:
        tracker, *others = await addresses_for_link(client)
        link = TrackerLink(tracker, new_secret(), pin, others=tuple(others))
        made = await client.create_tracker_link(
            TrackerLinkBody(secret_hash=hash_of(link.secret), valid_seconds=valid_seconds or INVITE_SECONDS)
        )
    out = Output.of(common)
    try:
        link = link._replace(user=await add_sign_in_to_tracker_link(common, link.secret))
    except (TrackerError, TrimaranError) as error:
        out.note(f"This link cannot sign the other computer in as you. {sentence(error.message)}")
    until = datetime.fromisoformat(made.expires_at).astimezone()
    out.answer(
        {"id": made.link_id, "link": str(link), "expires_at": until.isoformat(timespec="seconds")},
        lambda: out.lines(
            f"Use this on one other computer that is usually on. It works once, until {format_time(until)}:",
            "",
            f"  {link}",
            "",
            f"Type there: {command_line('join')}",
            *_account_lines(link.user),
            "Send it only to somebody whom you trust with all groups: who has a tracker can change everything.",
            f"To take it back: {command_line('invite', tracker=True, revoke=made.link_id)}",
        ),
    )
    if is_only_here(tracker):
        out.note(ONLY_HERE)


def _account_lines(user: str | None) -> list[str]:
    if user is None:
        return ["If that computer is in a group, the command also offers to make it a keeper."]
    return [
        f"A computer without an account signs in as {user}. The command also offers to make it a keeper of its groups.",
        f"A teammate who has no account yet gets their own with: {command_line('join', name='NAME')}",
    ]


async def list_tracker_links(common: CommonOptions, operator: str) -> None:
    """Print the tracker links and invites whose computer is no member yet."""
    async with _client(common, operator) as client:
        links = (await client.list_tracker_links()).links
    Output.of(common).answer_table(
        [
            {
                "id": link.link_id,
                "made_by": link.made_by,
                "expires_at": link.expires_at,
                "used_by": link.used_by,
            }
            for link in links
        ],
        ("ID", "MADE BY", "UNTIL", "USED BY"),
        [(link.link_id, link.made_by, format_time(link.expires_at), link.used_by or "-") for link in links],
        empty="No tracker link can be used now.",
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
                f"Replace that key: {command_line('cluster rotate-ca')}"
            )
