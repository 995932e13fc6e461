"""The page's server: who is let in, and what it answers to others."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urldefrag

import aiohttp
import pytest

from peer.session.local import LocalSession
from testkit.peers.sessions import Peers
from testkit.ports import free_ports


class Client:
    """Sends requests as a browser does that shows the page."""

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


@pytest.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as session:
        yield session


@pytest.fixture
async def ana(peers: Peers) -> LocalSession:
    return await peers.open("ana")


async def test_a_code_lets_one_browser_in_once(ana: LocalSession, http: aiohttp.ClientSession) -> None:
    first = Client(http, await ana.open_page())
    assert (await first.ask("POST", "/api/do/pause", json={}))[0] == 401
    assert await first.enter() == 200
    second = Client(http, f"{first.site}/#{first.code}")
    assert await second.enter() == 403
    assert (await first.ask("POST", "/api/do/peers", json={"group": "boats", "name": "no"}))[0] == 404


@pytest.mark.skipif(
    not Path("/proc/net/tcp").exists(), reason="the system does not tell whose a connection is"
)
async def test_a_code_is_of_no_use_to_another_user_of_the_machine(
    ana: LocalSession, http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = Client(http, await ana.open_page())
    own_id = os.getuid()
    monkeypatch.setattr(os, "getuid", lambda: own_id + 1)
    assert await page.enter() == 403
    monkeypatch.undo()
    assert await page.enter() == 200, "and the code is not spent"


async def test_a_tab_stays_let_in_when_the_peer_restarts(peers: Peers, http: aiohttp.ClientSession) -> None:
    ana = await peers.open("ana")
    with pytest.MonkeyPatch.context() as patch:  # not the port that the peer would choose the second time
        patch.setattr("peer.page.server.PORT_FIRST", free_ports(1)[0])
        page = Client(http, await ana.open_page())
    await page.enter()
    await peers.close(ana)
    ana = await peers.open("ana")
    assert Client(http, await ana.open_page()).site == page.site
    assert (await page.ask("POST", "/api/do/limits", json={"change": None}))[0] == 200


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "evil.example"}, 421),
        ({"Host": "127.0.0.1.evil.example:7080"}, 421),
        ({"Host": "["}, 421),
        ({"Origin": "http://evil.example"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Host": "localhost:8080", "Origin": "http://localhost:8080", "Sec-Fetch-Site": "same-origin"}, 200),
    ],
)
async def test_other_sites_are_refused(
    ana: LocalSession, http: aiohttp.ClientSession, headers: dict[str, str], status: int
) -> None:
    page = Client(http, await ana.open_page())
    await page.enter()
    assert (await page.ask("POST", "/api/do/limits", json={"change": None}, headers=headers))[0] == status


async def test_the_page_cannot_sign_in_or_read_the_disk(
    ana: LocalSession, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    page = Client(http, await ana.open_page())
    await page.enter()
    for verb in ("login", "logout", "change_password", "serve_forever", "open_page", "close"):
        status, answer = await page.ask("POST", f"/api/do/{verb}", json={})
        assert (status, answer["error"]["code"]) == (400, "no-such-action")
    for path in ("/server.py", "/..%2fserver.py", "/%2e%2e/server.py", "/static/app.js"):
        assert (await page.ask("GET", path))[0] == 404
    for name in ("..", "a%2fb", "%00", "con"):
        assert (await page.ask("PUT", f"/api/files/boats/{name}", data=b"x"))[0] in (400, 404, 405)
    assert list(tmp_path.rglob("*.copy")) == []


async def test_wrong_arguments_are_refused(ana: LocalSession, http: aiohttp.ClientSession) -> None:
    page = Client(http, await ana.open_page())
    await page.enter()
    for action, body in (
        ("get", b"[]"),
        ("get", b"{"),
        ("get", b"{}"),
        ("limits", b'{"change": 3}'),
        ("accept", b"{}"),
    ):
        assert (await page.ask("POST", f"/api/do/{action}", data=body))[0] == 400


async def test_a_copy_never_replaces_a_file(
    ana: LocalSession, http: aiohttp.ClientSession, home_folder: Path
) -> None:
    page = Client(http, await ana.open_page())
    await page.enter()
    for content, name in ((b"one", "a.b.txt"), (b"two", "a.b (2).txt"), (b"three", "a.b (3).txt")):
        status, answer = await page.ask("PUT", "/api/files/boats/a.b.txt", data=content)
        assert (status, answer["result"]["path"]) == (200, str(home_folder / "Trimaran" / "boats" / name))
        assert Path(answer["result"]["path"]).read_bytes() == content
