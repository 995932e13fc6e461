"""A tracker client that sends each request exactly once, and classifies the outcome for the history.

Unlike the real client, it never retries or fails over. The workload does that itself, so that it can record the
attempts. Outcomes are those of `history.End`.
"""

from __future__ import annotations

import asyncio
import ssl
from typing import Any
from urllib.parse import quote

import aiohttp
import orjson
from msgspec import Struct

from chaos_tests.history import End
from cluster.api.logins import Login
from cluster.client.http_exchange import exact_timeout
from cluster.client.idempotency import new_idempotency_key
from testkit.logins import make_login

# These error codes reveal something about the state. All other definite errors are transient failures.
OBSERVATIONS = frozenset({"conflict", "not_found", "denied", "over_limit", "invalid"})


class Reply(Struct, kw_only=True):
    end: End
    body: dict[str, Any]
    code: str = ""
    revision: int | None = None
    status: int = 0


class Api:
    """One user's device. `urls` maps node ids to the addresses at which the user reaches them."""

    def __init__(self, urls: dict[str, str], tls: ssl.SSLContext | None) -> None:
        self.urls = urls
        self.user = ""  # Set once the device is logged in.
        self._tls = tls
        self._login: Login | None = None
        self._http = self._new_http()

    def _new_http(self) -> aiohttp.ClientSession:
        http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._tls or False, limit=0),
            auto_decompress=False,
        )
        # aiohttp silently retries PUT and DELETE when a keep-alive connection breaks. The first attempt may have
        # taken effect, yet a connection failure of the retry would be classified as `fail`.
        http._retry_connection = False
        return http

    async def close(self) -> None:
        await self._http.close()

    async def call(
        self,
        node: str,
        method: str,
        path: str,
        *,
        body: dict[str, Any] | None = None,
        request_id: str = "",
        seconds: float = 5.0,
        query: str = "",
    ) -> Reply:
        """Send one request. A read is never `unknown`, because it has no effect."""
        headers = {"Content-Type": "application/json"}
        if request_id:
            headers["Idempotency-Key"] = request_id
        url = f"{self.urls[node]}{path}{'?' + query if query else ''}"
        outcome_if_lost: End = "fail" if method == "GET" else "unknown"
        try:
            async with self._http.request(
                method, url, headers=headers, data=orjson.dumps(body) if body is not None else None,
                timeout=exact_timeout(seconds),
            ) as response:  # fmt: skip
                raw = await response.read()
                status = response.status
        except aiohttp.ClientConnectorError as error:
            return Reply(end="fail", body={}, code=type(error).__name__)  # The request was never sent.
        except (aiohttp.ClientError, TimeoutError, asyncio.IncompleteReadError, ConnectionError) as error:
            return Reply(end=outcome_if_lost, body={}, code=type(error).__name__)
        try:
            document = orjson.loads(raw)
        except orjson.JSONDecodeError:
            return Reply(end=outcome_if_lost, body={}, code=f"no JSON, status {status}", status=status)
        if 200 <= status < 300:
            return Reply(end="ok", body=document, revision=document.get("revision"), status=status)
        code = document.get("code", "") or str(document.get("type", "")).rpartition("/")[2]
        code = code.replace("-", "_")
        if document.get("outcome") != "definite":
            return Reply(end=outcome_if_lost, body=document, code=code, status=status)
        end: End = "rejected" if status < 500 and status != 429 else "fail"
        return Reply(end=end, body=document, code=code, revision=document.get("revision"), status=status)

    async def login(self, node: str, user: str, password: str) -> Reply:
        """Log in. This adds a certificate to the TLS context, which therefore must not be shared."""
        if self._login is None and self._tls is not None:
            self._login = make_login()
            self._tls.load_cert_chain(self._login.file)
            # The open connections have presented no certificate.
            await self._http.close()
            self._http = self._new_http()
        body = {"user": user, "password": password}
        reply = await self.call(node, "POST", "/v1/logins", body=body, request_id=new_idempotency_key())
        if reply.end == "ok":
            self.user = user
        return reply

    async def text(self, node: str, path: str) -> tuple[str, str]:
        """GET a path. Return the body and the `Date` header, or empty strings on failure."""
        timeout = aiohttp.ClientTimeout(total=1)
        try:
            async with self._http.get(f"{self.urls[node]}{path}", timeout=timeout) as response:
                return await response.text(), response.headers.get("Date", "")
        except aiohttp.ClientError, TimeoutError, OSError:
            return "", ""

    def stream(self, node: str, prefix: str, since: int) -> aiohttp.client._RequestContextManager:
        """Open a watch stream of the events under `prefix` after revision `since`."""
        return self._http.get(
            f"{self.urls[node]}/v1/watch?prefix={quote(prefix, safe='')}&since={since}",
            timeout=aiohttp.ClientTimeout(total=None, sock_read=3.0),
        )
