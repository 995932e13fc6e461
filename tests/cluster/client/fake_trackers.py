"""Minimal fake trackers: real HTTPS servers with scripted faults."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import orjson
from aiohttp import web

from cluster.client.client import TrackerClient
from testkit.tls import tracker_tls

Behaviour = Callable[[web.Request, bytes], Awaitable[web.StreamResponse]]


MakeClient = Callable[..., TrackerClient]


@dataclass
class Seen:
    method: str
    path: str
    key: str | None
    body: bytes
    at: float


@dataclass
class SmallTracker:
    behave: Behaviour
    port: int  # A reserved port, because nothing else may take it while the tracker is stopped.
    seen: list[Seen] = field(default_factory=list)
    url: str = ""
    nodes: list[str] = field(default_factory=list)  # The node URLs that the status response lists.
    _runner: web.AppRunner | None = None

    async def start(self) -> SmallTracker:
        app = web.Application()
        app.router.add_route("*", "/{tail:.*}", self._handle)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", self.port, ssl_context=tracker_tls())
        await site.start()
        self.url = f"https://127.0.0.1:{self.port}"
        return self

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        if request.path == "/v1/status":  # The client requests the status on its own, for discovery.
            nodes = [
                {"id": url, "address": url, "raft": "", "role": "follower", "reachable": True, "applied": 0}
                | {"committed": 0}
                for url in self.nodes
            ]
            return answer({"cluster_id": "c", "quorum": True, "ready": True, "nodes": nodes, "version": "0"})
        self.seen.append(
            Seen(request.method, request.path, request.headers.get("Idempotency-Key"), body, time.monotonic())
        )
        return await self.behave(request, body)


StartTracker = Callable[[Behaviour], Awaitable[SmallTracker]]


def answer(value: object, status: int = 200, content_type: str = "application/json") -> web.Response:
    return web.Response(body=orjson.dumps(value), status=status, content_type=content_type)


def problem(
    status: int,
    code: str,
    outcome: str = "definite",
    retry_after_seconds: float | None = None,
    node: str = "",
) -> web.Response:
    document = {
        "type": f"/problems/{code}",
        "title": code,
        "status": status,
        "detail": f"because {code}",
        "outcome": outcome,
        "code": code,
        "node": node,
        "retry_after_seconds": retry_after_seconds,
    }
    return web.Response(body=orjson.dumps(document), status=status, content_type="application/problem+json")


async def done(request: web.Request, body: bytes) -> web.StreamResponse:
    return answer({"revision": 7})


async def hang(request: web.Request, body: bytes) -> web.StreamResponse:
    await asyncio.sleep(3600)
    raise AssertionError


async def no_leader(request: web.Request, body: bytes) -> web.StreamResponse:
    return problem(503, "no-leader")


async def half_an_answer(request: web.Request, body: bytes) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Length": "1000", "Content-Type": "application/json"})
    await response.prepare(request)
    await response.write(b'{"revision": ')
    assert request.transport is not None
    request.transport.abort()
    return response


async def drop(request: web.Request, body: bytes) -> web.StreamResponse:
    """Accept the request, then close the connection without a response."""
    assert request.transport is not None
    request.transport.abort()
    raise web.HTTPInternalServerError


def in_turn(*behaviours: Behaviour) -> Behaviour:
    """Use the handlers in sequence, and repeat the last one."""
    left = list(behaviours)

    async def behave(request: web.Request, body: bytes) -> web.StreamResponse:
        chosen = left.pop(0) if len(left) > 1 else left[0]
        return await chosen(request, body)

    return behave
