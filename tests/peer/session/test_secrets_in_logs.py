"""No secret reaches a log, and unauthenticated clients cannot fill one."""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from cluster.node.process import configure_log
from peer.daemon.log import log_to_home
from peer.rpc.errors import user_error
from peer.settings import PublicLinkAddress
from testkit.logins import peer_key
from testkit.peers.devices import Devices
from testkit.tls import login_tls, peer_client_tls

SECRET = secrets.token_urlsafe(16)
MALFORMED = [
    f"GET /s/{SECRET}/a b HTTP/1.1\r\nHost: x",
    f"GET http://[/s/{SECRET} HTTP/1.1\r\nHost: x",
    f"GET http://x:{SECRET}/ HTTP/1.1\r\nHost: x",
    f"GET / HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {SECRET}\0",
    f"GET / HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {SECRET * 500}",
    f"GET /api/events HTTP/1.0\r\nHost: localhost\r\nAuthorization: Bearer {SECRET}\xff",
    f"POST /api/enter HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n{SECRET}",
]


@pytest.mark.parametrize("server", ["public_links", "pieces", "page", "tracker"])
async def test_malformed_requests_leave_nothing_in_the_log(
    devices: Devices, tmp_path: Path, caplog: pytest.LogCaptureFixture, server: str
) -> None:
    ana = await devices.add("ana", public_links=PublicLinkAddress(listen="127.0.0.1:0"))
    await ana.configure_group(public_links=True)
    (tmp_path / "note").write_text("text")
    await ana.share(tmp_path / "note", "boats")
    urls = {
        "public_links": (await ana.links.create("boats/note", valid_seconds=60)).url,
        "pieces": f"https://{ana.address}",
        "page": await ana.ui(),
        "tracker": devices.trackers[0].url,
    }
    tls = {"pieces": peer_client_tls(peer_key("mal")), "tracker": login_tls()}.get(server)
    caplog.set_level(logging.DEBUG)
    caplog.clear()
    for request in MALFORMED:
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(urls[server]).port, ssl=tls)
        writer.write(f"{request}\r\n\r\n".encode("latin-1"))
        with suppress(ConnectionError):
            await asyncio.wait_for(reader.readline(), 20)
        writer.close()
    assert SECRET not in caplog.text
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize(
    "quoted",
    [
        "http://host:1/s/{}/film",
        "http://127.0.0.1:7080/#{}",
        "http://trimaran-0123456789abcdef.localhost:7080/#{}",
        "trimaran:film/{}",
        "trimaran-join:crew/where/{}/pin",
        "Bearer {}",
        "eyJhbGciOiJFZERTQSJ9.e30.{}",
        "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----",
    ],
)
def test_an_error_that_quotes_a_secret_is_logged_without_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], quoted: str
) -> None:
    secret = secrets.token_hex(11)
    error = ValueError(quoted.format(secret))
    monkeypatch.setattr(logging.root, "handlers", [])
    configure_log("warning")
    logging.root.error("%s", error, exc_info=error)
    log_to_home(tmp_path)
    logging.root.error("%s", error, exc_info=error)
    logging.root.handlers[0].close()
    user_error(error, tmp_path)
    logs = list(tmp_path.glob("*.log"))
    for text in [capsys.readouterr().err, *(log.read_text() for log in logs)]:
        assert "ValueError" in text
        assert secret not in text
    assert [log.stat().st_mode & 0o777 for log in logs] == [0o600, 0o600]
