"""A client with a wrong clock dates its idempotency keys by the trackers' clock."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator
from email.utils import formatdate

import pytest
from aiohttp import web
from fake_trackers import MakeClient, StartTracker, answer, done

from cluster.client import idempotency


@pytest.fixture(autouse=True)
def right_clock_afterwards() -> Iterator[None]:
    yield
    idempotency.update_clock_offset(formatdate(time.time(), usegmt=True))


@pytest.mark.parametrize("hours", [3, 20 * 24])
async def test_a_clock_that_is_ahead_does_not_prevent_writes(
    tracker: StartTracker, client: MakeClient, hours: int
) -> None:
    now = time.time() - hours * 3600  # The time on the tracker's clock.

    async def strict(request: web.Request, body: bytes) -> web.StreamResponse:
        created_ms = uuid.UUID(request.headers["Idempotency-Key"]).int >> 80
        if created_ms <= (now + 600) * 1000:
            response = await done(request, body)
        else:
            document = {
                "type": "/problems/invalid",
                "title": "",
                "status": 400,
                "detail": "",
                "outcome": "definite",
            }
            response = answer(
                document | {"field": "Idempotency-Key", "code": "invalid"}, 400, "application/problem+json"
            )
        response.headers["Date"] = formatdate(now, usegmt=True)
        return response

    node = await tracker(strict)
    trackers = client(node)
    await trackers.create_group("g")
    await trackers.create_group("h")
    assert len(node.seen) == 3, "only the first write is rejected once"
