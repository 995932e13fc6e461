"""Creates the link of a new invite, with the addresses at which its user can reach the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from cluster.api.invite_links import ADDRESSES_MAX, InviteLink, LinkType, new_secret, pin_of
from cluster.api.types import StatusAnswer
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError

ANSWER_SECONDS_MAX: Final = 3.0
_LOOPBACK: Final = ("//127.", "//localhost", "//[::1]")


def is_only_here(url: str) -> bool:
    return any(part in url for part in _LOOPBACK)


def reach_warning(link: InviteLink) -> str | None:
    """Return a warning if other devices cannot reach the cluster with this link."""
    if not is_only_here(link.tracker):
        return None
    return (
        "This works only on this device, because the tracker has no network address. "
        "For other devices, connect to a network and create it again."
    )


async def new_link(trackers: TrackerClient, link_type: LinkType, subject: str = "") -> InviteLink:
    """Return a link with a new secret, which the caller must still register at the trackers. Raises `TrackerError`."""
    first, *others = await addresses_for_link(trackers)
    if link_type == "key":  # A key is used for months, so it names every node.
        nodes = [node.address for node in (await _current_status(trackers)).nodes if node.role != "removed"]
        others += [url for url in nodes if is_only_here(first) or not is_only_here(url)]
        others = list(dict.fromkeys([first, *others]))[1:ADDRESSES_MAX]
    return InviteLink(
        link_type, subject, first, new_secret(), pin_of(await trackers.show_ca()), tuple(others)
    )


async def _current_status(trackers: TrackerClient) -> StatusAnswer:
    """Return the status from a node that has a quorum, if any does.

    A node without one may have been removed, or belong to the cluster as it was before a restore.
    """
    first = await trackers.status()
    for url in () if first.quorum else trackers.trackers:
        with suppress(TrackerError):
            status = await trackers.within(ANSWER_SECONDS_MAX).status(at=url)
            if status.quorum:
                return status
    return first


async def addresses_for_link(trackers: TrackerClient) -> list[str]:
    """Return the URLs of running nodes, the best one first. Raises `TrackerError`.

    A link to trackers with fixed addresses names only one of them, which keeps it short.
    """
    status = await _current_status(trackers)
    running = {node.id: node.address for node in status.nodes if node.reachable}
    listed = {node.address for node in status.nodes} | set(status.addresses)

    async def is_running(url: str) -> bool:
        if url in listed:
            return url in running.values()
        with suppress(TrackerError):  # the settings may also name former nodes
            there = await trackers.within(ANSWER_SECONDS_MAX).status(at=url)
            return there.cluster_id == status.cluster_id and there.node in running
        return False

    known = trackers.trackers
    answers = await asyncio.gather(*map(is_running, known))
    working = [url for url, works in zip(known, answers, strict=True) if works]
    if not status.addresses:
        return _for_others(working or known)[:1]
    # While its computer has no network, the membership keeps the last address of a node.
    left = {running.get(status.node)} - set(status.addresses)
    return _for_others(url for url in (*status.addresses, *working) if url not in left)[:ADDRESSES_MAX]


def _for_others(urls: Iterable[str]) -> list[str]:
    """Other computers cannot use a loopback address. If there is no other, the link works on this one."""
    distinct = list(dict.fromkeys(urls))
    return [url for url in distinct if not is_only_here(url)] or distinct[:1]
