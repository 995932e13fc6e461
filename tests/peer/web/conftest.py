"""Fixtures for the web UI's tests: a Chromium browser, a private port and a temporary home directory."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from testkit.browser import Browser, running_browser
from testkit.network.ports import free_ports


@pytest.fixture(autouse=True)
def own_page_port(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each test its own port, so that a parallel test cannot take it while a daemon restarts."""
    port = next(port for port in free_ports(2) if port != 10080)  # Chromium refuses to connect to that one.
    monkeypatch.setattr("peer.web.server.PORT_FIRST", port)
    monkeypatch.setattr("peer.web.server.PORTS", 1)


@pytest.fixture
async def browser(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Browser]:
    # Each check reads the kernel's table of all sockets. test_http_api.py covers it, and real daemons still run it.
    monkeypatch.setattr("peer.web.site.is_same_user", lambda *_: True)
    async with running_browser(tmp_path_factory.mktemp("browser")) as running:
        yield running


@pytest.fixture(autouse=True)
def home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the home directory, because the web UI saves files there."""
    folder = tmp_path / "user"
    folder.mkdir()
    monkeypatch.setenv("HOME", str(folder))
    return folder
