"""The connector for peers' addresses does not let a peer hold on to file descriptors."""

from __future__ import annotations

import asyncio
import socket
from asyncio.constants import SSL_SHUTDOWN_TIMEOUT
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest

from cluster.api import certificates
from peer.send_links.keys import SendLinkKeys
from trimaran.network.peer_session import peer_session
from trimaran.network.resolver import resolve_untrusted


async def test_a_connection_ends_even_if_the_peer_ignores_the_tls_shutdown(tmp_path: Path) -> None:
    authority, key = SendLinkKeys(bytes(16)).authority, certificates.load_or_make_key(tmp_path / "key")
    peer_id = certificates.peer_id_from_key(key.public_key())
    (tmp_path / "ca").write_text(authority.pem)
    (tmp_path / "certificate").write_text(authority.certify(certificates.make_peer_csr(key), peer_id))
    files = tmp_path / "ca", tmp_path / "certificate", tmp_path / "key"

    def respond_and_wait_for_the_end(listener: socket.socket) -> None:
        accepted, _ = listener.accept()
        accepted.settimeout(SSL_SHUTDOWN_TIMEOUT / 2)
        with certificates.peer_server_context(*files).wrap_socket(accepted, server_side=True) as connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
            with suppress(ConnectionResetError):
                while socket.socket.recv(connection, 4096):  # This reads below TLS.
                    pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(asyncio.to_thread(respond_and_wait_for_the_end, listener))
        url, tls = f"https://127.0.0.1:{listener.getsockname()[1]}", certificates.peer_client_context(*files)
        async with peer_session() as http:
            async with http.get(url, ssl=tls, server_hostname=peer_id) as response:
                assert response.status == 404
            await serving


async def test_only_a_few_addresses_of_each_family_are_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    """A socket stays open for each address that does not respond."""
    hosts = [*(f"2001:db8::{n}" for n in range(1, 50)), *(f"192.0.2.{n}" for n in range(1, 50))]
    answers = [
        (socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, 0))
        for host in hosts
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments, **options: answers)
    assert await resolve_untrusted("many.example") == hosts[:4] + hosts[49:53]


async def test_a_response_with_large_headers_is_rejected() -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\n" + (b"X: " + b"a" * 1000 + b"\r\n") * 100 + b"\r\n")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server, peer_session() as http:
        with pytest.raises(aiohttp.ClientResponseError):
            await http.get(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
