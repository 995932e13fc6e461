"""Security tests of preview URLs and "Show in folder", against a hostile member or a stolen token."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from peer.web import access, previews
from testkit.peers.devices import Device, Devices
from testkit.peers.web_ui import with_loopback_ip
from trimaran.errors import UnfinishedError


class Page:
    def __init__(self, http: aiohttp.ClientSession) -> None:
        self.http = http
        self.site = self.token = ""

    async def enter(self, device: Device) -> None:
        self.site, code = with_loopback_ip(await device.ui()).split("/#")
        async with self.http.post(f"{self.site}/api/enter", json={"code": code}) as response:
            self.token = (await response.json())["token"]

    async def do(self, action: str, **arguments: object) -> Any:
        """Return the result, or the code of the error."""
        headers = {"Authorization": f"Bearer {self.token}"}
        async with self.http.post(
            f"{self.site}/api/do/{action}", json=arguments, headers=headers
        ) as response:
            body = await response.json()
        return body["result"] if response.ok else body["error"]["code"]

    async def address(self, shared: str) -> str:
        return str((await self.do("ui.preview", shared=shared))["address"])

    async def get(self, address: str, **headers: str) -> tuple[int, Any, bytes]:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        async with self.http.get(self.site + address, headers=named) as response:
            return response.status, response.headers, await response.read()


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(60)) as http:
        yield Page(http)


async def test_a_preview_url_serves_one_file_with_safe_headers(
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
    for byte_range, status, part in [
        ("", 200, data),
        ("bytes=5-9", 206, data[5:10]),
        ("bytes=-3", 206, data[-3:]),
        ("bytes=1-", 206, data[1 : 1 + previews.PLAYED_BYTES_MAX]),
        ("bytes=9999999-", 416, b""),
    ]:
        assert (await page.get(film, Range=byte_range))[::2] == (status, part), byte_range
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
    assert await page.do("ui.preview", shared="boats/all") == "usage"

    script = await page.address("boats/all/a.js")
    with monkeypatch.context() as patch:
        patch.setattr(previews, "UNUSED_SECONDS_MAX", 0)
        assert (await page.get(script))[0] == 404
    assert (await page.get(film, Range="bytes=0-0"))[0] == 206
    monkeypatch.setattr(access, "TOKENS_MAX", 1)
    await page.enter(ana)
    assert (await page.get(film))[0] == 404, "the URL expires with its token"


async def test_a_disconnect_stops_the_read_and_a_failure_aborts_the_response(
    devices: Devices, page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    (tmp_path / "film.mp4").write_bytes(bytes(100))
    await ana.share(tmp_path / "film.mp4", "boats")
    await page.enter(ana)
    address, fails, is_closed = await page.address("boats/film.mp4"), asyncio.Event(), asyncio.Event()

    async def read_half(*_: object) -> AsyncGenerator[bytes]:
        try:
            yield bytes(50)
            await fails.wait()
            raise UnfinishedError("No peer has these bytes.", code="no-peers")
        finally:
            is_closed.set()

    monkeypatch.setattr("peer.rpc.shares.range_reads.read_range", read_half)
    async with page.http.get(page.site + address) as response:
        await response.content.readexactly(50)
        response.close()
    await asyncio.wait_for(is_closed.wait(), 60)

    async with page.http.get(page.site + address) as response:
        await response.content.readexactly(50)
        fails.set()
        with pytest.raises(aiohttp.ClientPayloadError):
            await response.read()
    assert (await page.do("ui.preview_problem", address=address))["code"] == "no-peers"

    fails.clear()
    with monkeypatch.context() as patch:
        patch.setattr("peer.web.previews.SILENT_SECONDS_MAX", 0.1)
        async with page.http.get(page.site + address) as response:
            with pytest.raises(aiohttp.ClientPayloadError):
                await response.read()
    assert (await page.do("ui.preview_problem", address=address))["code"] == "too-slow"

    async with page.http.get(page.site + address) as response:
        monkeypatch.setattr(access, "TOKENS_MAX", 1)
        await page.enter(ana)  # This evicts the earlier token.
        with pytest.raises(aiohttp.ClientPayloadError):
            await response.read()


@pytest.mark.skipif(sys.platform != "linux", reason="fakes the programs of a Linux desktop")
async def test_show_in_folder_stays_in_working_copies_and_opens_no_shared_file(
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
        assert await page.do("ui.show_in_folder", group="boats", name="x.app", path=path) == "not-here"
    for action in ("ui.show_trashed", "ui.restore"):
        assert await page.do(action, id=str(folder)) == "not-in-trash"
    assert await page.do("ui.resolve_conflict", group="boats", path="x.app", keep="original") == "no-conflict"
    assert await page.do("ui.get_instead", shared="boats/x.app") == "no-conflict"
    assert not log.exists()
    shown = await page.do("ui.show_in_folder", group="boats", name="x.app", path="a,b.desktop")
    assert shown == {"path": str(folder / "a,b.desktop"), "is_shown": True}
    selected, opened = log.read_text().splitlines()
    assert selected.endswith(f"ShowItems array:string:{folder.as_uri()}/a%2Cb.desktop string:")
    assert opened == f"xdg-open {tmp_path}/"
