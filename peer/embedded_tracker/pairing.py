"""Keeps a daemon and the tracker in its home working together.

The daemon does all searching for moved trackers, and passes what it knows on to its tracker. In turn, it prefers that
tracker, because a heartbeat on loopback costs no traffic and is never lost.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.node.config import load_config
from peer.embedded_tracker.node import tracker_loopback_url, write_hints
from peer.tracker.agent import TrackerAgent
from trimaran.home import tracker_folder

POLL_SECONDS: Final = 3.0
PROBE_SECONDS: Final = 2.0
SWITCH_INTERVAL_SECONDS: Final = 60.0  # A switch interrupts the calls in progress, and may not last.


async def pair_with_tracker(home: Path, running_agent: Callable[[], TrackerAgent | None]) -> None:
    """Run until cancelled. `running_agent` returns None while no user is logged in."""
    config = await asyncio.to_thread(load_config, tracker_folder(home))
    own_url, hints, may_switch_at = tracker_loopback_url(config), list[str](), 0.0
    while True:
        await asyncio.sleep(POLL_SECONDS)
        if (agent := running_agent()) is None:
            continue
        if (urls := sorted(agent.client.trackers)) != hints:
            with suppress(OSError):  # If the disk is full, the next round tries again.
                await asyncio.to_thread(write_hints, config.folder, urls)
                hints = urls
        if agent.relay.watched_url not in ("", own_url) and time.monotonic() >= may_switch_at:
            status = await agent.client.probe(own_url, PROBE_SECONDS)
            if status is not None and status.ready:
                agent.client.switch_to(own_url)
                may_switch_at = time.monotonic() + SWITCH_INTERVAL_SECONDS
