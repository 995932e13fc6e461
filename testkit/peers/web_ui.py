"""A client of the web UI's HTTP API, for tests that need no browser."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urldefrag

import aiohttp

from testkit.peers.devices import Device


class WebUiClient:
    """Sends the requests of a browser tab. `address` is what `Client.ui` returns."""

    def __init__(self, http: aiohttp.ClientSession, address: str) -> None:
        self._http = http
        self.site, self.code = urldefrag(address)
        self.site = self.site.rstrip("/")
        self.token = ""

    async def ask(self, method: str, path: str, **options: Any) -> tuple[int, Any]:
        headers = {"Authorization": f"Bearer {self.token}"} | options.pop("headers", {})
        async with self._http.request(method, self.site + path, headers=headers, **options) as answer:
            is_json = answer.content_type == "application/json"
            return answer.status, await answer.json() if is_json else await answer.text()

    async def enter(self) -> int:
        status, answer = await self.ask("POST", "/api/enter", json={"code": self.code})
        self.token = answer.get("token", "")
        return status

    async def document(self, key: str, test: Callable[[Any], object] = bool) -> Any:
        """Wait until a live document passes the test."""
        headers = {"Authorization": f"Bearer {self.token}"}
        async with asyncio.timeout(60), self._http.get(f"{self.site}/api/events", headers=headers) as events:
            async for line in events.content:
                found = line.startswith(b"data: ") and json.loads(line[6:])["put"].get(key)
                if found and test(found):
                    return found
        raise AssertionError("the events have ended")


@asynccontextmanager
async def web_ui(device: Device) -> AsyncIterator[WebUiClient]:
    """Open the web UI of a device, and sign in to it."""
    async with aiohttp.ClientSession() as http:
        client = WebUiClient(http, await device.ui())
        assert await client.enter() == 200
        yield client
