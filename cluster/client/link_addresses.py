"""Builds invite links, choosing tracker addresses that the recipient is likely to reach.

`status.addresses` is set only by a tracker that runs on a user's device and follows its changing addresses;
for a tracker with a fixed address it is empty.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

from cluster.api.invite_links import ADDRESSES_MAX, InviteLink, LinkType, ca_pin_from_pem, new_secret
from cluster.api.types import StatusResponse
from cluster.client.client import TrackerClient
from trimaran.hints import command_line
from trimaran.network.addresses import is_local_url, is_loopback_url, is_private_url, join_host_port

RESPONSE_SECONDS_MAX: Final = 3.0


def reachability_warning(link: InviteLink) -> str | None:
    """Return a warning if a link works only on this device, or only in this network."""
    if is_loopback_url(link.tracker):
        return (
            "This works only on this device, because the tracker has no network address. "
            "For other devices, connect to a network and create it again."
        )
    if all(map(is_private_url, (link.tracker, *link.other_trackers))):
        return (
            f"This works only in the tracker's network, because its address is private ({link.tracker}). For other "
            f"networks, its owner can run `{command_line('start', map_port=True)}`. If the router does not support that, forward that port and 7300 by hand, and run "
            f"`{command_line('start', listen='[::]:7300', advertise='PUBLIC_HOST:7300')}`. Then create it again."
        )
    return None


async def new_invite_link(trackers: TrackerClient, link_type: LinkType, subject: str = "") -> InviteLink:
    """Return a link with a new secret, which the caller must then register. Raises `TrackerError`.

    `subject` is the group, or the user that a device logs in as. It may be empty for a tracker invite.
    """
    first, *others = await addresses_for_link(trackers)
    status = await _current_status(trackers)
    if not status.addresses:
        # The name of a load balancer may be the only one that works outside, as for Kubernetes. It has no port of its
        # own, so the node's is assumed.
        port = urlsplit(first).port or 443
        others += [f"https://{join_host_port(name, port)}" for name in status.names]
    # Any node may be down when the link is used, so it names all of them. Addresses that change are worth
    # adding only to a key, which is used for months.
    if link_type == "key" or not status.addresses:
        nodes = [url for node in status.nodes if node.role != "removed" for url in node.urls[:1]]
        # Loopback addresses are useful only in a link that works only on this device anyway.
        is_local_link = is_loopback_url(first)
        others += [url for url in nodes if is_local_link or not is_loopback_url(url)]
        distinct = list(dict.fromkeys([first, *others]))
        others = distinct[1:ADDRESSES_MAX]  # `first` counts towards the limit.
    return InviteLink(
        link_type, subject, first, new_secret(), ca_pin_from_pem(await trackers.show_ca()), tuple(others)
    )


async def _current_status(trackers: TrackerClient) -> StatusResponse:
    """Return the status from a node that has a quorum, if any does.

    A node without one may have been removed, or belong to the cluster as it was before a restore.
    """
    first = await trackers.status()
    if first.quorum:
        return first
    for url in trackers.trackers:
        status = await trackers.probe(url, RESPONSE_SECONDS_MAX)
        if status and status.quorum:
            return status
    return first


async def addresses_for_link(trackers: TrackerClient) -> list[str]:
    """Return the URLs of running nodes, best first. Raises `TrackerError`.

    If the trackers have fixed addresses, only the best URL is returned.
    """
    status = await _current_status(trackers)
    reachable_url_by_node = {node.id: node.address for node in status.nodes if node.reachable}
    urls_in_status = {url for node in status.nodes for url in node.urls} | set(status.addresses)

    async def is_running(url: str) -> bool:
        if url in urls_in_status:
            return url in reachable_url_by_node.values()
        # Any other URL is either another name for a member, or belongs to a node that has left the cluster.
        remote = await trackers.probe(url, RESPONSE_SECONDS_MAX)
        return (
            remote is not None
            and remote.cluster_id == status.cluster_id
            and remote.node in reachable_url_by_node
        )

    client_urls = trackers.trackers  # The configured URLs, followed by the discovered ones.
    results = await asyncio.gather(*map(is_running, client_urls))
    running_urls = [url for url, is_up in zip(client_urls, results, strict=True) if is_up]
    if not status.addresses:  # The responding node has a fixed address.
        return _prefer_non_loopback(running_urls or client_urls)[:1]
    # The responding node's addresses change, and `status.addresses` has the current ones. While its device is
    # disconnected, the membership still lists its last address, which must not go into the link.
    # Another node's first URL is its public one, if it has one. This node may be in a cafe, and have none.
    others = [
        node.urls[0] for node in status.nodes if node.reachable and node.addresses and node.id != status.node
    ]
    candidates = sorted([*status.addresses, *others], key=is_local_url) + running_urls
    membership_url = reachable_url_by_node.get(status.node)
    if membership_url not in status.addresses:
        candidates = [url for url in candidates if url != membership_url]
    return _prefer_non_loopback(candidates)[:ADDRESSES_MAX]


def _prefer_non_loopback(urls: Iterable[str]) -> list[str]:
    """Return the distinct non-loopback URLs. If there are none, return the first URL, for local use."""
    distinct = list(dict.fromkeys(urls))
    return [url for url in distinct if not is_loopback_url(url)] or distinct[:1]
