"""The addresses that a new group link or tracker link carries. `pinned_ca.py` chooses among them when it is used."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from cluster.api.group_links import ADDRESSES_MAX
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError

ANSWER_SECONDS_MAX: Final = 3.0
ONLY_HERE: Final = (
    "This link works only on this computer, because the tracker has no address in a network. "
    "For other people, connect to a network and make a new link."
)
_LOOPBACK: Final = ("//127.", "//localhost", "//[::1]")


def is_only_here(url: str) -> bool:
    return any(part in url for part in _LOOPBACK)


async def addresses_for_link(trackers: TrackerClient) -> list[str]:
    """Return the URLs of running nodes, the best one first. Raises `TrackerError`.

    A link to trackers with fixed addresses names only one of them, which keeps it short.
    """
    status = await trackers.status()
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
