"""Builds invite links, choosing tracker addresses that the recipient is likely to reach.

An invite link carries a secret, the addresses of trackers (the servers that redeem it), and a pin of the
cluster's CA. The type "key" is an access key, a long-lived credential for servers. `status.addresses` is set
only by a tracker that runs on a user's device and follows its changing addresses; for a tracker with a fixed
address it is empty.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from cluster.api.invite_links import ADDRESSES_MAX, InviteLink, LinkType, new_secret, pin_of
from cluster.api.types import StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError

ANSWER_SECONDS_MAX: Final = 3.0
_LOOPBACK: Final = ("//127.", "//localhost", "//[::1]")


def is_loopback_url(url: str) -> bool:
    """Return whether the URL is a loopback address, which other devices cannot use."""
    return any(part in url for part in _LOOPBACK)


def reach_warning(link: InviteLink) -> str | None:
    """Return a warning if other devices cannot reach the cluster with this link."""
    if not is_loopback_url(link.tracker):
        return None
    return (
        "This works only on this device, because the tracker has no network address. "
        "For other devices, connect to a network and create it again."
    )


async def new_link(trackers: TrackerClient, link_type: LinkType, subject: str = "") -> InviteLink:
    """Return a link with a new secret, which the caller must then register. Raises `TrackerError`."""
    first, *others = await addresses_for_link(trackers)
    if link_type == "key":  # A key is used for months, so it names every node.
        nodes = [node.address for node in (await _current_status(trackers)).nodes if node.role != "removed"]
        others += [url for url in nodes if is_loopback_url(first) or not is_loopback_url(url)]
        others = list(dict.fromkeys([first, *others]))[1:ADDRESSES_MAX]
    return InviteLink(
        link_type, subject, first, new_secret(), pin_of(await trackers.show_ca()), tuple(others)
    )


async def _current_status(trackers: TrackerClient) -> StatusResponse:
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
    """Return the URLs of running nodes, best first. Raises `TrackerError`.

    If the trackers have fixed addresses, only one URL is returned, which keeps the link short.
    """
    status = await _current_status(trackers)
    running = {node.id: node.address for node in status.nodes if node.reachable}
    listed = {node.address for node in status.nodes} | set(status.addresses)

    async def is_running(url: str) -> bool:
        if url in listed:
            return url in running.values()
        with suppress(TrackerError):  # The configured URLs may include nodes that have left the cluster.
            remote = await trackers.within(ANSWER_SECONDS_MAX).status(at=url)
            return remote.cluster_id == status.cluster_id and remote.node in running
        return False

    known = trackers.trackers
    results = await asyncio.gather(*map(is_running, known))
    working = [url for url, is_working in zip(known, results, strict=True) if is_working]
    if not status.addresses:
        return _prefer_non_loopback(working or known)[:1]
    # While a node's device is disconnected, the membership still lists the node's last address.
    stale = {running.get(status.node)} - set(status.addresses)
    return _prefer_non_loopback(url for url in (*status.addresses, *working) if url not in stale)[
        :ADDRESSES_MAX
    ]


def _prefer_non_loopback(urls: Iterable[str]) -> list[str]:
    """Return the distinct non-loopback URLs. If there are none, return the first URL, for local use."""
    distinct = list(dict.fromkeys(urls))
    return [url for url in distinct if not is_loopback_url(url)] or distinct[:1]
