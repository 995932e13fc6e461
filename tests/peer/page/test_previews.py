"""The addresses of previews, and "Show in folder", as a hostile member or a stolen token would use them."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from peer.page import access, previews
from testkit.peers.devices import Device, Devices
from trimaran.errors import UnfinishedError


class Page:
    def __init__(self, http: aiohttp.ClientSession) -> None:
        self.http = http
        self.site = self.token = ""

    async def enter(self, device: Device) -> None:
        self.site, code = (await device.ui()).split("/#")
        async with self.http.post(f"{self.site}/api/enter", json={"code": code}) as answer:
            self.token = (await answer.json())["token"]

    async def do(self, action: str, **arguments: object) -> Any:
        """Return the result, or the code of the error."""
        headers = {"Authorization": f"Bearer {self.token}"}
        async with self.http.post(f"{self.site}/api/do/{action}", json=arguments, headers=headers) as answer:
            said = await answer.json()
        return said["result"] if answer.ok else said["error"]["code"]

    async def address(self, shared: str) -> str:
        return str((await self.do("page.preview", shared=shared))["address"])

    async def get(self, address: str, **headers: str) -> tuple[int, Any, bytes]:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        async with self.http.get(self.site + address, headers=named) as answer:
            return answer.status, answer.headers, await answer.read()


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(60)) as http:
        yield Page(http)


async def test_an_address_gives_one_file_and_nothing_else(
    devices: Devices, page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, folder, data = await devices.add("ana"), tmp_path / "all", os.urandom(3 << 20)
    folder.mkdir()
    for name, content in {
        "a.MP4": data,
        "a.html": b"<p>",
        "a.js": b"1",
        "a.svg": b"<svg/>",
        "empty": b"",
    }.items():
        (folder / name).write_bytes(content)
    await ana.share(folder, "boats")
    await page.enter(ana)
    film = await page.address("boats/all/a.MP4")
    for asked, status, part in [
        ("", 200, data),
        ("bytes=5-9", 206, data[5:10]),
        ("bytes=-3", 206, data[-3:]),
        ("bytes=1-", 206, data[1 : 1 + previews.PLAYED_BYTES_MAX]),
        ("bytes=9999999-", 416, b""),
    ]:
        assert (await page.get(film, Range=asked))[::2] == (status, part), asked
    assert (await page.get(film, Range="bytes=5-9"))[1]["Content-Range"] == f"bytes 5-9/{len(data)}"

    for name in ("a.html", "a.js", "a.svg", "empty"):
        address = await page.address(f"boats/all/{name}")
        status, headers, _ = await page.get(address, Sec_Fetch_Dest="document")
        assert (status, headers["Content-Type"]) == (200, "application/octet-stream")
        assert (headers["Content-Disposition"], headers["X-Content-Type-Options"]) == (
            "attachment",
            "nosniff",
        )
        assert headers["Content-Security-Policy"].startswith("sandbox; default-src 'none'")
    for use in ("script", "style", "worker", "serviceworker", "iframe", "object"):
        assert (await page.get(film, Sec_Fetch_Dest=use))[0] == 403
    for other in ({"Sec_Fetch_Site": "same-site"}, {"Origin": "http://evil.example"}):
        assert (await page.get(film, **other))[0] == 403
    assert (await page.get("/api/events", Authorization=f"Bearer {film.rpartition('/')[2]}"))[0] == 401
    assert (await page.get(film[:-1]))[0] == 404
    assert await page.do("page.preview", shared="boats/all") == "usage"

    script = await page.address("boats/all/a.js")
    with monkeypatch.context() as patch:
        patch.setattr(previews, "UNUSED_SECONDS_MAX", 0)
        assert (await page.get(script))[0] == 404
    assert (await page.get(film, Range="bytes=0-0"))[0] == 206
    monkeypatch.setattr(access, "TOKENS_MAX", 1)
    await page.enter(ana)
    assert (await page.get(film))[0] == 404, "it ends with the token that asked for it"


async def test_a_reading_follows_the_browser_and_a_failure_never_looks_complete(
    devices: Devices, page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    (tmp_path / "film.mp4").write_bytes(bytes(100))
    await ana.share(tmp_path / "film.mp4", "boats")
    await page.enter(ana)
    address, fails, has_ended = await page.address("boats/film.mp4"), asyncio.Event(), asyncio.Event()

    async def read_half(*_: object) -> AsyncGenerator[bytes]:
        try:
            yield bytes(50)
            await fails.wait()
            raise UnfinishedError("No peer has these bytes.", code="no-peers")
        finally:
            has_ended.set()

    monkeypatch.setattr("peer.verbs.reading.read_range", read_half)
    async with page.http.get(page.site + address) as answer:
        await answer.content.readexactly(50)
        answer.close()
    await asyncio.wait_for(has_ended.wait(), 60)

    async with page.http.get(page.site + address) as answer:
        await answer.content.readexactly(50)
        fails.set()
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()
    assert (await page.do("page.preview_problem", address=address))["code"] == "no-peers"

    fails.clear()
    with monkeypatch.context() as patch:
        patch.setattr("peer.page.previews.SILENT_SECONDS_MAX", 0.1)
        async with page.http.get(page.site + address) as answer:
            with pytest.raises(aiohttp.ClientPayloadError):
                await answer.read()
    assert (await page.do("page.preview_problem", address=address))["code"] == "too-slow"

    async with page.http.get(page.site + address) as answer:
        monkeypatch.setattr(access, "TOKENS_MAX", 1)
        await page.enter(ana)  # ends the earlier token
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()


@pytest.mark.skipif(sys.platform != "linux", reason="plays the programs of a Linux desktop")
async def test_only_copies_are_shown_and_nothing_of_a_share_is_opened(
    devices: Devices, page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, folder, programs, log = (
        await devices.add("ana"),
        tmp_path / "x.app",
        tmp_path / "bin",
        tmp_path / "log",
    )
    folder.mkdir()
    (folder / "a,b.desktop").write_text("[Desktop Entry]")
    await ana.share(folder, "boats")
    (folder / "out").symlink_to("/etc")
    programs.mkdir()
    for name, exit_code in (("dbus-send", 1), ("xdg-open", 0)):
        (programs / name).write_text(f'#!/bin/sh\necho "{name} $*" >>"{log}"\nexit {exit_code}\n')
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(programs))
    monkeypatch.setenv("DISPLAY", ":9")
    await page.enter(ana)
    for path in ("..", "../bin", "/etc", "out", "out/passwd", "none", "a\0"):
        assert await page.do("page.show_in_folder", group="boats", name="x.app", path=path) == "not-here"
    for action in ("page.show_trashed", "page.restore"):
        assert await page.do(action, id=str(folder)) == "not-in-trash"
    assert (
        await page.do("page.settle", group="boats", name="x.app", path="x.app", keep="group") == "no-conflict"
    )
    assert await page.do("page.get_instead", shared="boats/x.app") == "no-conflict"
    assert not log.exists()
    shown = await page.do("page.show_in_folder", group="boats", name="x.app", path="a,b.desktop")
    assert shown == {"path": str(folder / "a,b.desktop"), "is_shown": True}
    selected, opened = log.read_text().splitlines()
    assert selected.endswith(f"ShowItems array:string:{folder.as_uri()}/a%2Cb.desktop string:")
    assert opened == f"xdg-open {tmp_path}/"
