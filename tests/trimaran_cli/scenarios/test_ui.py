"""`trimaran ui` returns a single-use URL of the daemon's web UI."""

from __future__ import annotations

import re
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any

import orjson
import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port
from testkit.peers.web_ui import with_loopback_ip

# macOS before version 26 has no random host name.
HOST = r"trimaran-[0-9a-f]{16}\.localhost" + (r"|127\.0\.0\.1" if sys.platform == "darwin" else "")


def test_daemon_serves_the_web_ui(ana: Person) -> None:
    first, second = ana.answer("ui")["address"], ana.answer("ui", "--print")["address"]
    site, code = first.split("#")
    assert re.fullmatch(rf"http://({HOST}):\d+/", site)
    assert second.startswith(site)
    assert second != first, "each address lets one browser in"
    with urllib.request.urlopen(with_loopback_ip(site)) as answer:
        assert "Content-Security-Policy" in answer.headers
    assert code not in (ana.home / "background.log").read_text()


def test_web_ui_creates_a_working_invite(ana: Person, person: Callable[[str], Person]) -> None:
    ana.answer("group", "create", "readers")
    site, code = with_loopback_ip(ana.answer("ui", "--print")["address"]).split("#")

    def ask(path: str, body: object, token: str = "") -> Any:
        request = urllib.request.Request(
            site + path, orjson.dumps(body), {"Authorization": f"Bearer {token}"}, method="POST"
        )
        with urllib.request.urlopen(request) as answer:
            return orjson.loads(answer.read())

    token = ask("api/enter", {"code": code})["token"]
    link = ask("api/do/invites.create", {"group": "readers"}, token)["result"]["link"]
    dan = person("dan")
    assert dan.answer("join", link, "--name", "dan")["members"] == 2


def test_first_use_returns_and_the_daemon_serves_the_welcome_page(person: Callable[[str], Person]) -> None:
    eve = person("eve")
    for _ in range(2):
        with urllib.request.urlopen(with_loopback_ip(eve.answer("ui", "--print")["address"])) as response:
            assert b"welcome.js" in response.read()


def test_the_welcome_link_does_not_log_in_after_another_set_up(person: Callable[[str], Person]) -> None:
    fay = person("fay")
    site, code = with_loopback_ip(fay.answer("ui", "--print")["address"]).split("#")
    fay.answer("start", "--name", "fay", "--base-port", str(free_base_port(1)))
    body = orjson.dumps({"name": "fay", "link": ""})
    with pytest.raises(urllib.error.HTTPError) as raised:
        urllib.request.urlopen(
            urllib.request.Request(f"{site}api/begin", body, {"Authorization": f"Bearer {code}"})
        )
    assert b"already set up" in raised.value.read()


def test_the_launcher_starts_the_tracker_after_stop(person: Callable[[str], Person]) -> None:
    gus = person("gus")
    gus.answer("start", "--name", "gus", "--base-port", str(free_base_port(1)))
    gus.answer("stop")
    gus.answer("ui", "--print")
    assert gus.answer("status")["trackers"] == {"answering": 1, "all": 1}
    assert not gus.answer("start")["started"], "the tracker must outlast the browser's tab"
