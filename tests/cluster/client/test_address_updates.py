"""A malicious peer's response to `/v1/trackers` counts as no response."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from aiohttp import web

from cluster.api import certificates
from cluster.client.address_updates import call_daemon, fetch_node_statuses
from peer.send_links.keys import SendLinkKeys


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b'{"trackers":["https://a.b:1"]}', ["https://a.b:1"]),
        (b'{"trackers":["https://a..b:1"]}', None),
        (b'{"x":' + b"[" * 8000, None),
    ],
    ids=["valid", "invalid host name", "deeply nested"],
)
async def test_only_a_valid_list_is_returned(tmp_path: Path, body: bytes, expected: list[str] | None) -> None:
    authority, key = SendLinkKeys(bytes(16)).authority, certificates.load_or_make_key(tmp_path / "key")
    peer_id = certificates.peer_id_from_key(key.public_key())
    (tmp_path / "ca").write_text(authority.pem)
    (tmp_path / "certificate").write_text(authority.certify(certificates.make_peer_csr(key), peer_id))
    files = tmp_path / "ca", tmp_path / "certificate", tmp_path / "key"

    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(body=body)

    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    try:
        await web.TCPSite(
            runner, "127.0.0.1", 0, ssl_context=certificates.peer_server_context(*files)
        ).start()
        address = f"https://127.0.0.1:{runner.addresses[0][1]}"
        assert await call_daemon(certificates.peer_client_context(*files), peer_id, [address]) == expected
    finally:
        await runner.cleanup()


async def test_a_peers_host_names_are_not_resolved_in_the_default_thread_pool(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Names whose name server never responds would block that pool, and with it the daemon."""
    (tmp_path / "ca").write_text(SendLinkKeys(bytes(16)).authority.pem)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, "default"))
    threads: list[str] = []

    def look_up(*arguments: object, **options: object) -> None:
        threads.append(threading.current_thread().name)
        raise socket.gaierror(socket.EAI_AGAIN, "the name server does not respond")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    assert (
        await fetch_node_statuses(["https://silent.example"], tmp_path / "ca", ["key"], lambda *_: False)
        == []
    )
    assert threads and not any(name.startswith("default") for name in threads)
