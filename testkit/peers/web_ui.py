"""A client of the web UI's HTTP API, for tests that need no browser."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urldefrag, urlsplit

import aiohttp

from testkit.peers.devices import Device


def with_loopback_ip(address: str) -> str:
    """Return a URL of the web UI with 127.0.0.1 as its host. Unlike a browser, Python may not resolve the name."""
    url = urlsplit(address)
    return url._replace(netloc=f"127.0.0.1:{url.port}").geturl()


class WebUiClient:
    """Sends the requests of a browser tab. `address` is what `Client.ui` returns."""

    def __init__(self, http: aiohttp.ClientSession, address: str) -> None:
        self._http = http
        self.site, self.code = urldefrag(with_loopback_ip(address))
        self.site = self.site.rstrip("/")
        self.token = ""

    async def ask(self, method: str, path: str, **options: Any) -> tuple[int, Any]:
        """Send an authenticated request. Return the HTTP status and the body, which is parsed if it is JSON."""
        headers = {"Authorization": f"Bearer {self.token}"} | options.pop("headers", {})
        async with self._http.request(method, self.site + path, headers=headers, **options) as response:
            is_json = response.content_type == "application/json"
            return response.status, await response.json() if is_json else await response.text()

    async def enter(self) -> int:
        """Exchange the sign-in code for a token, and return the HTTP status."""
        status, body = await self.ask("POST", "/api/enter", json={"code": self.code})
        self.token = body.get("token", "")
        return status

    async def document(self, key: str, test: Callable[[Any], object] = bool) -> Any:
        """Read the server-sent event stream until the document `key` satisfies `test`, and return the document."""
        headers = {"Authorization": f"Bearer {self.token}"}
        async with asyncio.timeout(60), self._http.get(f"{self.site}/api/events", headers=headers) as events:
            async for line in events.content:
                if not line.startswith(b"data: "):
                    continue
                found = json.loads(line[6:])["put"].get(key)
                if found and test(found):
                    return found
        raise AssertionError("the event stream ended")


@asynccontextmanager
async def web_ui(device: Device) -> AsyncIterator[WebUiClient]:
    """Open the web UI of a device, and sign in to it."""
    async with aiohttp.ClientSession() as http:
        client = WebUiClient(http, await device.ui())
        assert await client.enter() == 200
        yield client
