"""Invitations of the signed-in user: making a link to a group, and entering a group with a link.

`trimaran invite` and the page use this module. `trimaran join` is for people who have no account yet.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

from cluster.api.group_links import GroupLink, LinkError, TrackerLink, hash_of, new_secret, parse_link, pin_of
from cluster.api.types import GroupLinkBody
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.api import Exit, TrimaranError
from peer.home.account import Account
from state_machine.hints import command_line
from state_machine.limits import GROUP_LINK_USES_MAX

WEEK_SECONDS = 7 * 86_400
_ANSWER_SECONDS_MAX = 3.0
_LOOPBACK = ("//127.", "//localhost", "//[::1]")


class NewLink(NamedTuple):
    link: GroupLink
    link_id: str
    expires_at: str
    makes_accounts: bool  # False: only people who have an account can use it


async def make_link(
    account: Account, group: str, *, uses: int = 1, valid_seconds: int = WEEK_SECONDS, ask: bool = False
) -> NewLink:
    """Make a link to a group. With `ask`, whoever uses it only asks to join. Raises TrimaranError and TrackerError."""
    if account.ca is None:
        raise TrimaranError(
            "This cluster has no CA of its own, and links need one.",
            exit_code=Exit.USAGE,
            code="no-ca",
            hint=f"The other person can ask to join: {command_line('group join', group)}",
        )
    if not 1 <= uses <= GROUP_LINK_USES_MAX:
        raise TrimaranError(
            f"A link can be used 1 to {GROUP_LINK_USES_MAX} times.",
            exit_code=Exit.USAGE,
            code="usage",
            hint="Nothing was done.",
        )
    tracker = await _tracker_for_link(account.trackers)
    link = GroupLink(tracker, group, new_secret(), pin_of(await account.trackers.show_ca()))
    body = GroupLinkBody(secret_hash=hash_of(link.secret), uses=uses, valid_seconds=valid_seconds, ask=ask)
    answer = await account.trackers.create_link(group, body)
    return NewLink(link, answer.link_id, answer.expires_at, answer.makes_accounts)


async def _tracker_for_link(trackers: TrackerClient) -> str:
    """Return the first known URL that leads to a running node. The settings may also name former nodes."""
    status = await trackers.status()
    running = {node.id: node.address for node in status.nodes if node.reachable}
    silent = {node.address for node in status.nodes if not node.reachable}
    # Other machines cannot use a loopback address. If there is no other, the link works on this machine.
    urls = sorted(trackers.trackers, key=lambda url: any(part in url for part in _LOOPBACK))
    for url in (url for url in urls if url not in silent):
        # A router's address is among the node's names. It cannot be tried: many routers forward only from outside.
        if url in running.values() or urlsplit(url).hostname in status.names:
            return url
        with suppress(TrackerError):
            there = await trackers.within(_ANSWER_SECONDS_MAX).status(at=url)
            if there.cluster_id == status.cluster_id and there.node in running:
                return url
    return urls[0]


async def enter_by_link(account: Account, text: str) -> tuple[str, bool]:
    """Enter a group of this cluster. Return its name, and whether the user has only asked to join it.

    Raises TrimaranError and TrackerError.
    """
    try:
        link = parse_link(text)
    except LinkError as error:
        raise TrimaranError(error.message, exit_code=Exit.USAGE, code="bad-link", hint=error.hint) from None
    if isinstance(link, TrackerLink):
        raise TrimaranError(
            "This link adds a tracker, and cannot be used here.",
            exit_code=Exit.USAGE,
            code="bad-link",
            hint=f"Type in a terminal: {command_line('join')}",
        )
    if account.ca is None or pin_of(await account.trackers.show_ca()) != link.pin:
        raise TrimaranError(
            "This link belongs to another cluster. Nothing was sent.",
            exit_code=Exit.CONFLICT,
            code="other-cluster",
            hint=f"Type in a terminal: {command_line('join')}",
        )
    answer = await account.write(
        ("enter", link.group), lambda key: account.trackers.enter_group(link.group, link.secret, key=key)
    )
    return link.group, answer.asked
