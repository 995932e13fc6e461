"""The page's server: who is let in, and what it answers to others."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from urllib.parse import urldefrag, urlsplit

import aiohttp
import pytest

from peer.page.access import is_of_this_user
from peer.page.welcome import welcome
from peer.settings import FollowOptions
from testkit.peers.sessions import Peers, Session, host_of, share
from testkit.waiting import until
from trimaran.verbs.verb import VERBS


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
async def ana(peers: Peers) -> Session:
    return await peers.open("ana")


async def test_a_code_lets_one_browser_in_once(ana: Session, http: aiohttp.ClientSession) -> None:
    first = Client(http, await host_of(ana).open_page())
    assert (await first.ask("POST", "/api/do/downloads.pause", json={}))[0] == 401
    assert await first.enter() == 200
    second = Client(http, f"{first.site}/#{first.code}")
    assert await second.enter() == 403
    assert (await first.ask("POST", "/api/do/files.info", json={"shared": "boats/no"}))[0] == 404


async def status_for(user_id: int, host: str, page: Client, request: str) -> int:
    """Send a request with the page's code and token, over a socket of this user of the machine."""
    os.seteuid(user_id)
    try:
        opened = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    finally:
        os.seteuid(0)
    opened.connect((host, urlsplit(page.site).port))
    reader, writer = await asyncio.open_connection(sock=opened)
    body = f'{{"code": "{page.code}"}}'
    head = (
        f"Host: 127.0.0.1\r\nAuthorization: Bearer {page.token or page.code}\r\nContent-Length: {len(body)}"
    )
    writer.write(f"{request} HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
    status = int((await reader.readline()).split()[1])
    writer.close()
    return status


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root on Linux")
@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
async def test_every_request_of_another_user_of_the_machine_is_refused(
    ana: Session, http: aiohttp.ClientSession, host: str
) -> None:
    if ":" in host and not socket.has_dualstack_ipv6():
        pytest.skip("optional: needs IPv6")
    address = asyncio.get_running_loop().create_future()
    welcoming = asyncio.create_task(welcome(address.set_result, lambda name, link: host_of(ana).open_page()))
    first, page = Client(http, await address), Client(http, await host_of(ana).open_page())
    assert await status_for(5002, host, page, "POST /api/enter") == 403
    assert await page.enter() == 200, "the code is not spent"
    for site, request, own_status in [
        (page, "GET /api/events", 200),
        (page, "PUT /api/files/boats/note", 200),
        (page, "GET /", 200),
        (first, "GET /", 200),
        (first, "POST /api/begin", 400),
    ]:
        assert await status_for(5002, host, site, request) == 403, request
        assert await status_for(0, host, site, request) == own_status, request
    welcoming.cancel()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells whose a connection is")
def test_a_connection_whose_user_is_not_known_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = listener.getsockname()
        with socket.create_connection(server) as opened:
            client = opened.getsockname()
            assert is_of_this_user(client, server)
            assert not is_of_this_user(("127.0.0.2", client[1]), server)
        assert not is_of_this_user(client, server), "it was closed"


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
    ana: Session, http: aiohttp.ClientSession, headers: dict[str, str], status: int
) -> None:
    page = Client(http, await host_of(ana).open_page())
    await page.enter()
    assert (await page.ask("POST", "/api/do/client.limits", json={}, headers=headers))[0] == status


async def test_the_page_cannot_sign_in_or_read_the_disk(
    ana: Session, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    page = Client(http, await host_of(ana).open_page())
    await page.enter()
    for verb in ("close", *(name for name, verb in VERBS.items() if not verb.is_for_page)):
        status, answer = await page.ask("POST", f"/api/do/{verb}", json={})
        assert (status, answer["error"]["code"]) == (400, "no-such-action")
    for path in ("/server.py", "/..%2fserver.py", "/%2e%2e/server.py", "/static/app.js"):
        assert (await page.ask("GET", path))[0] == 404
    for name in ("..", "a%2fb", "%00", ".trimaran"):
        assert (await page.ask("PUT", f"/api/files/boats/{name}", data=b"x"))[0] in (400, 404, 405)
    assert list(tmp_path.rglob("*.copy")) == []


def test_the_page_gets_no_new_right_unnoticed() -> None:
    assert {name for name, verb in VERBS.items() if verb.is_for_page} == {
        *("client.follow", "client.join", "client.limits", "client.share", "client.unfollow"),
        *("downloads.cancel", "downloads.pause", "downloads.resume"),
        *("files.info", "files.list_folder", "files.unshare", "group_links.create"),
        *("groups.accept", "groups.create", "groups.join", "groups.kick", "groups.reject"),
    }


async def test_the_page_obeys_the_rules_of_the_commands(
    ana: Session, http: aiohttp.ClientSession, tmp_path: Path
) -> None:
    page = Client(http, await host_of(ana).open_page())
    await page.enter()
    status, answer = await page.ask("POST", "/api/do/groups.kick", json={"group": "boats", "user": "ana"})
    assert (status, answer["error"]["message"]) == (400, "You cannot remove yourself. Nothing was changed.")
    (tmp_path / "note").write_text("ahoy")
    _, answer = await page.ask(
        "POST", "/api/do/client.share", json={"path": str(tmp_path / "note"), "group": "new"}
    )
    assert answer["result"]["is_group_new"]
    mirror = {"group": "boats", "to": str(tmp_path / "mirror"), "mirror": True}
    assert (await page.ask("POST", "/api/do/client.follow", json=mirror))[0] == 400
    elsewhere = {"group": "boats", "to": str(tmp_path / "elsewhere")}
    assert (await page.ask("POST", "/api/do/client.follow", json=elsewhere | {"command": "id"}))[0] == 400
    for options in (FollowOptions(command="true"), FollowOptions(mirror=True)):
        await ana.follow("boats", tmp_path / "followed", options)
        assert (await page.ask("POST", "/api/do/client.follow", json=elsewhere))[0] == 400
        assert (await page.ask("POST", "/api/do/client.unfollow", json={"group": "boats"}))[0] == 400
    await ana.follow("boats", tmp_path / "followed", FollowOptions())
    assert (await page.ask("POST", "/api/do/client.unfollow", json={"group": "boats"}))[0] == 200


async def test_wrong_arguments_are_refused(ana: Session, http: aiohttp.ClientSession) -> None:
    page = Client(http, await host_of(ana).open_page())
    await page.enter()
    for action, body in (
        ("page.get", b"[]"),
        ("page.get", b"{"),
        ("page.get", b"{}"),
        ("client.limits", b'{"up_bytes_per_second": "3"}'),
        ("client.share", b'{"path": 3, "group": "boats"}'),
        ("client.share", b'{"path": "/", "on_progress": 1}'),
        ("groups.accept", b"{}"),
    ):
        assert (await page.ask("POST", f"/api/do/{action}", data=body))[0] == 400


async def test_a_file_with_the_name_of_a_removed_one_does_not_take_its_place(
    ana: Session, peers: Peers, http: aiohttp.ClientSession, home_folder: Path, tmp_path: Path
) -> None:
    (own := tmp_path / "project").write_text("ana's")
    await share(ana, own)
    await peers.trackers.call("DELETE", "/v1/groups/boats/files/project", session=peers.owner)
    (other := tmp_path / "other").write_text("mal's")
    await share(await peers.open("mal"), other, "project")
    cache = (await ana.start_engine()).agent.cache
    await until(lambda: (file := cache.file("boats", "project")) and file.shared_by == "mal", 30)
    page = Client(http, await host_of(ana).open_page())
    await page.enter()
    await page.ask("POST", "/api/do/page.get", json={"shared": "boats/project"})
    await until((home_folder / "Trimaran/boats/project").exists, 30)
    assert own.read_text() == "ana's"


async def test_a_copy_never_replaces_a_file(
    ana: Session, http: aiohttp.ClientSession, home_folder: Path
) -> None:
    page = Client(http, await host_of(ana).open_page())
    await page.enter()
    for content, name in ((b"one", "a.b.txt"), (b"two", "a.b (2).txt"), (b"three", "a.b (3).txt")):
        status, answer = await page.ask("PUT", "/api/files/boats/a.b.txt", data=content)
        assert (status, answer["result"]["path"]) == (200, str(home_folder / "Trimaran" / "boats" / name))
        assert Path(answer["result"]["path"]).read_bytes() == content
