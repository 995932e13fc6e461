"""A malicious peer's response to `/v1/trackers` counts as no response."""

from __future__ import annotations

from pathlib import Path

import pytest
from aiohttp import web

from cluster.api import certificates
from cluster.client.address_updates import call_daemon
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
    (tmp_path / "certificate").write_text(authority.certify(certificates.make_peer_csr(key), peer_id).pem)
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
