"""When peers send corrupt pieces, disconnect, stall or violate the protocol, no bad byte is written and others take
over.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from peer.manifest import FileEntry, LinkEntry
from peer.swarm.client import FetchError, PeerClient, PeerRequest
from peer.swarm.dialer import Dialer, Endpoint
from peer.swarm.messages import FrameError, decode
from testkit.files import corrupt, paths_below
from testkit.logins import peer_key
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.manifests import Shared, forge
from testkit.tls import peer_client_tls, peer_server_tls
from testkit.waiting import HANG_SECONDS
from trimaran.chunks import blake3_digest
from trimaran.errors import Exit

Start = Callable[[asyncio.Transport, int], Awaitable[None]]


def head(length: int) -> bytes:
    return f"HTTP/1.1 200 OK\r\nTrimaran-Piece: 0\r\nContent-Length: {length}\r\n\r\n".encode()


async def disconnects(transport: asyncio.Transport, length: int) -> None:
    transport.write(head(length) + b"x" * 1000)
    await asyncio.sleep(0)
    transport.close()


async def sends_nothing(transport: asyncio.Transport, length: int) -> None:
    transport.write(head(length))
    await asyncio.sleep(60)


async def sends_too_much(transport: asyncio.Transport, length: int) -> None:
    transport.write(head(length) + b"x" * (length + 100_000))
    await asyncio.sleep(0.05)
    transport.abort()


async def sends_wrong_bytes(transport: asyncio.Transport, length: int) -> None:
    """Encode the data as the only chunk of a 1000-byte file."""
    table = msgspec.msgpack.encode([(0, 1000)])
    body = b"x" * 1000 + table + len(table).to_bytes(4)
    transport.write(head(len(body)) + body)
    transport.close()


async def sends_no_piece(transport: asyncio.Transport, length: int) -> None:
    transport.write(head(length) + b"x" * length)
    transport.close()


def misbehave(device: Device, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace how one peer sends pieces."""
    uploads = device.internals.engine.server.uploads
    send_honestly = uploads.send

    async def send(request, claims, swarm, body, headers, base_id=None):  # type: ignore[no-untyped-def]
        if "Trimaran-Piece" not in headers:
            return await send_honestly(request, claims, swarm, body, headers)
        await start(request.transport, len(body))
        raise ConnectionResetError

    monkeypatch.setattr(uploads, "send", send)


@pytest.mark.parametrize("behaviour", [None, disconnects, sends_nothing, sends_too_much])
@pytest.mark.ci_cases("sends_too_much")
@pytest.mark.usefixtures("large_shares")
async def test_a_download_completes_from_an_honest_seeder_beside_a_hostile_one(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, behaviour: Start | None
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(6 << 20))
    (tmp_path / "twin").mkdir()
    twin = tmp_path / "twin/hull.bin"
    twin.write_bytes(source.read_bytes())
    ada, ben, cleo = await devices.add("ada"), await devices.add("ben"), await devices.add("cleo")
    await ada.share(twin, "boats")
    await ben.share(source, "boats")
    if behaviour is None:
        corrupt(twin)
    else:
        misbehave(ada, behaviour, monkeypatch)
    async with asyncio.timeout(40):
        report = await cleo.get("boats/hull.bin", tmp_path / "there")
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()
    assert [source.user for source in report.sources] == ["ben"]


async def test_a_download_of_one_piece_joins_the_swarm_if_its_seeder_fails(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (source := tmp_path / "hull.bin").write_bytes(os.urandom(5000))
    ada, cleo = await devices.add("ada"), await devices.add("cleo")
    ben = await devices.add("ben", timings=fast(join_seconds=0.5))
    await ada.share(source, "boats")
    await cleo.get("boats/hull.bin", tmp_path / "cleos")
    await cleo.stop()
    misbehave(ada, disconnects, monkeypatch)
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there"))
    await ben.until_transfers(lambda rows: rows and rows[0].reason_code)
    await cleo.start()
    await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


@pytest.mark.parametrize("behaviour", [sends_wrong_bytes, sends_no_piece])
async def test_nothing_is_written_when_the_only_seeder_sends_corrupt_pieces(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, behaviour: Start
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    misbehave(ada, behaviour, monkeypatch)  # An honest seeder with a corrupt disk would omit the chunk.
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there"))
    rows = await ben.until_transfers(lambda rows: rows and rows[0].reason_code == "wrong-pieces")
    assert rows[0].done_bytes == 0
    assert not (tmp_path / "there/hull.bin").exists()
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)


@pytest.mark.parametrize(
    ("path", "link"),
    [
        *(
            (path, None)
            for path in ("../x", "/etc/passwd", "a/../../x", "a\0b", "x" * 300, "a/", "", ".", "a/./b")
        ),
        ("a", LinkEntry("out", "../..")),
        ("a", LinkEntry("out", "/etc")),
        ("through/x", LinkEntry("through", "a")),
    ],
)
async def test_a_manifest_with_a_dangerous_path_is_rejected(
    devices: Devices, tmp_path: Path, path: str, link: LinkEntry | None
) -> None:
    """Its author can publish and serve it. Only the downloader can reject it."""
    ben = await devices.add("ben")
    forged = forge([[FileEntry(path, 1, blake3_digest(b"x")), *([link] if link else [])]])
    before = paths_below(tmp_path)
    async with fake_seeder(devices, "ada") as seeder:
        await seeder.publish("bad", Shared({"a": b"x"}).manifest, sent=forged)
        assert (
            await fails("bad-manifest", ben.get("boats/bad", tmp_path / "there"))
        ).exit_code is Exit.INTEGRITY
    assert not (tmp_path / "there").exists()
    outside = [path for path in before if "ben" not in path.parts]
    assert [path for path in paths_below(tmp_path) if "ben" not in path.parts] == outside


async def test_a_manifest_that_contradicts_the_entry_of_the_group_is_rejected(
    devices: Devices, tmp_path: Path
) -> None:
    ben, shared = await devices.add("ben"), Shared({"": os.urandom(1 << 20)})
    async with fake_seeder(devices, "ada") as seeder:
        await seeder.publish("hull.bin", shared.manifest, shared.lists, size_bytes=(1 << 20) - 1)
        error = await fails("bad-manifest", ben.get("boats/hull.bin", tmp_path / "there"))
    assert error.exit_code is Exit.INTEGRITY


MALFORMED_ANSWERS = [
    b"HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\nContent-Length: -3\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\nContent-Length: 0x3\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 3\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\nContent-Length : 3\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabcdef",
    b"HTTP/1.1 200 OK\r\nContent-Length: 99999\r\n\r\nabc",
    b"HTTP/1.1 500 No\r\nContent-Length: 9999999\r\n\r\n",
    b"SSH-2.0-OpenSSH\r\n\r\n",
    b"x" * 9000,
    b"HTTP/1.1 200 OK\r\nX: " + b"y" * 9000,
    b"",
]


@pytest.mark.parametrize("answer", MALFORMED_ANSWERS)
async def test_a_malformed_response_is_an_error_or_has_the_requested_length(answer: bytes) -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(talk, "127.0.0.1", 0, ssl=peer_server_tls(peer_key("mal")))
    port = server.sockets[0].getsockname()[1]
    fetcher = PeerClient(Dialer(lambda: peer_client_tls(peer_key("ben"))))
    request = PeerRequest("/", "t", lambda answer: memoryview(bytearray(3)))
    try:
        async with asyncio.timeout(HANG_SECONDS):
            said = await fetcher.request(Endpoint("p", (f"https://127.0.0.1:{port}",)), request)
        assert said.status != 200 or len(said.body) == 3  # A corrupt body fails the hash check.
    except FetchError:
        pass
    await fetcher.close()
    server.close()


def test_a_deeply_nested_frame_is_rejected() -> None:
    with pytest.raises(FrameError):
        decode(b"\x93\xa4gone\xa0" + b"\x91" * 100_000)
