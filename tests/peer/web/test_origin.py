"""Another local user who binds the web UI's port never serves a page at the origin of a login link."""

from __future__ import annotations

import asyncio
import errno
import socket
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import pytest
from aiohttp import web

from peer.web import server
from peer.web.welcome import welcome
from testkit.browser import Browser
from testkit.peers.devices import Devices
from testkit.peers.web_ui import WebUiClient

SERVICE_WORKER = """addEventListener("fetch", (event) => event.respondWith(
    new Response("<h1>intercepted</h1>", {headers: {"Content-Type": "text/html"}})))"""
REGISTER_WORKER = """async () => {
    await navigator.serviceWorker.register("/worker.js");
    await navigator.serviceWorker.ready;
}"""
needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="optional: needs IPv6")


@pytest.fixture(autouse=True)
def linux(monkeypatch: pytest.MonkeyPatch) -> None:
    """Get a random host name on every system, including an older macOS."""
    monkeypatch.setattr("platform.system", lambda: "Linux")


async def serve_attack(request: web.BaseRequest) -> web.Response:
    if request.path == "/worker.js":
        return web.Response(text=SERVICE_WORKER, content_type="text/javascript")
    return web.Response(text="<h1>attacker</h1>", content_type="text/html")


async def welcome_address() -> tuple[asyncio.Task[None], str]:
    """Start the welcome page, and return its task and its URL."""
    address = asyncio.get_running_loop().create_future()
    task = asyncio.create_task(welcome(address.set_result, lambda *answers: asyncio.sleep(0, "")))
    return task, await address


@pytest.mark.slow
async def test_a_service_worker_from_a_stopped_daemons_port_cannot_intercept_a_login(
    devices: Devices, browser: Browser
) -> None:
    ana = await devices.add("ana")
    address = await ana.ui()
    old_tab = await browser.open(address)
    await old_tab.get_by_role("heading", name="boats").wait_for()
    await ana.stop()

    attacker = web.ServerRunner(web.Server(serve_attack), shutdown_timeout=0.1)
    await attacker.setup()
    try:
        await web.TCPSite(attacker, "127.0.0.1", urlsplit(address).port).start()
        await old_tab.reload()
        await old_tab.evaluate(REGISTER_WORKER)
    finally:
        await attacker.cleanup()

    await ana.start()
    new_tab = await old_tab.context.new_page()
    await new_tab.goto(await ana.ui())
    assert await new_tab.evaluate("navigator.serviceWorker.controller === null")
    await new_tab.get_by_role("heading", name="boats").wait_for(timeout=60_000)
    await old_tab.reload()
    await old_tab.get_by_role("heading", name="intercepted").wait_for()  # The worker itself is active.


async def test_each_start_has_a_new_host_name_and_rejects_the_previous_one(devices: Devices) -> None:
    ana = await devices.add("ana")
    old = urlsplit(await ana.ui())
    await ana.restart()
    address = await ana.ui()
    new = urlsplit(address)
    assert new.hostname != old.hostname
    async with aiohttp.ClientSession() as http:
        page = WebUiClient(http, address)
        assert (await page.ask("GET", "/", headers={"Host": old.netloc}))[0] == 421
        # `ssh -L` may forward a different port.
        assert (await page.ask("GET", "/", headers={"Host": f"{new.hostname}:8080"}))[0] == 200


async def test_each_welcome_page_has_a_new_host_name() -> None:
    (first_task, first), (second_task, second) = await welcome_address(), await welcome_address()
    first_task.cancel()
    second_task.cancel()
    assert urlsplit(first).hostname != urlsplit(second).hostname


@needs_ipv6
async def test_the_port_cannot_be_bound_on_either_loopback_address(devices: Devices) -> None:
    task, address = await welcome_address()
    for url in (address, await (await devices.add("ana")).ui()):
        for host, family in (("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)):
            with pytest.raises(OSError, match=rf"Errno {errno.EADDRINUSE}\b"):
                socket.create_server((host, urlsplit(url).port), family=family).close()
    task.cancel()


@needs_ipv6
async def test_a_port_that_is_taken_only_on_ipv6_is_skipped(devices: Devices) -> None:
    ana = await devices.add("ana")
    with socket.create_server(("::1", server.PORT_FIRST), family=socket.AF_INET6):
        assert urlsplit(await ana.ui()).port != server.PORT_FIRST


@pytest.mark.parametrize(("darwin_release", "suffix"), [("24.6.0", "127.0.0.1"), ("25.0.0", ".localhost")])
async def test_macos_gets_a_host_name_that_safari_resolves(
    monkeypatch: pytest.MonkeyPatch, darwin_release: str, suffix: str
) -> None:
    monkeypatch.setattr("trimaran.system.desktop.sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr("platform.release", lambda: darwin_release)
    task, address = await welcome_address()
    task.cancel()
    assert str(urlsplit(address).hostname).endswith(suffix)


async def test_a_reserved_port_is_skipped(devices: Devices, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hyper-V and WSL 2 reserve ranges of ports, in which `bind` fails with WSAEACCES."""
    ana, create_server = await devices.add("ana"), socket.create_server
    reserved = range(server.PORT_FIRST, server.PORT_FIRST + server.PORTS)

    def create_unless_reserved(address: tuple[str, int], **options: Any) -> socket.socket:
        if address[1] in reserved:
            raise OSError(errno.EACCES, "Permission denied")
        return create_server(address, **options)

    monkeypatch.setattr(socket, "create_server", create_unless_reserved)
    assert urlsplit(await ana.ui()).port not in reserved
