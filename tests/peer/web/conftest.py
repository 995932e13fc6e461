"""Fixtures for the web UI's tests: a Chromium browser, a private port and a temporary home directory."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testkit.browser import AXE, Browser
from testkit.network.ports import free_ports


@pytest.fixture(autouse=True)
def own_page_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each test its own port, so that a parallel test cannot take it while a daemon restarts."""
    port = next(port for port in free_ports(2) if port != 10080)  # Chromium refuses to connect to that one.
    monkeypatch.setattr("peer.web.server.PORT_FIRST", port)
    monkeypatch.setattr("peer.web.server.PORTS", 1)


@pytest.fixture
async def browser(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Browser]:
    # Each check reads the kernel's table of all sockets. test_http_api.py covers it, and real daemons still run it.
    monkeypatch.setattr("peer.web.site.is_same_user", lambda *_: True)
    # The headless shell is Chromium without the browser's own user interface, and needs half the CPU time.
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium")
    if chromium is None:
        pytest.skip("chromium is not installed")
    if not AXE.exists():
        pytest.skip("axe-core is not installed; `make test-slow` installs it")
    playwright = pytest.importorskip("playwright.async_api", reason="playwright is not installed")
    async with playwright.async_playwright() as driver:
        running = await driver.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        browser = Browser(running)
        yield browser
        await running.close()
    assert browser.faults == []


@pytest.fixture(autouse=True)
def home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the home directory, because the web UI saves files there."""
    folder = tmp_path / "user"
    folder.mkdir()
    monkeypatch.setenv("HOME", str(folder))
    return folder
