"""Anyone can make a relay send tickets to a peer, so a flood of them must not stall the daemon."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from unittest.mock import Mock

from cluster.api import types as t
from peer.tracker.relay_client import RelayClient
from testkit.waiting import until
from trimaran.tasks import cancel_and_wait

TICKETS = 500


async def test_a_flood_of_tickets_takes_no_threads_and_few_tasks() -> None:
    is_sent = asyncio.Event()

    async def relay_peer(tracker: str, peer_id: str) -> AsyncIterator[t.RelayMessage]:
        yield t.RelayMessage()
        for number in range(TICKETS):
            yield t.RelayMessage(ticket=f"ticket {number}", caller=t.SocketAddress(ip="192.0.2.1", port=1))
            await asyncio.sleep(0)
        is_sent.set()
        await asyncio.Event().wait()

    # Once the backlog is full, connections stay pending, as they do for a round trip to a distant tracker.
    with socket.create_server(("127.0.0.1", 0), backlog=1) as listener:
        client = Mock(
            ranked_trackers=[f"https://127.0.0.1:{listener.getsockname()[1]}"], relay_peer=relay_peer
        )
        events = Mock(relayed=lambda opened, caller: opened.close())
        relay = RelayClient(client, "peer", events)
        relay.retry_now()
        running = asyncio.create_task(relay.run())
        try:
            await is_sent.wait()
            other_work = asyncio.create_task(asyncio.to_thread(int))
            await until(other_work.done, what="work in the default thread pool")
            assert len(asyncio.all_tasks()) < TICKETS // 2
        finally:
            await cancel_and_wait(running)
