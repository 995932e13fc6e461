"""Uploads: the events that end them, and which waiting request gets the next slot."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from one_seeder import EPOCH, LAST, LONG, PIECE, Line, Seeder, now_ms, seeding

from peer.sharing import server, uploads
from peer.strategy.head_start import HeadStart
from testkit.peers.piece_requester import chunks_in
from testkit.waiting import until


@pytest.mark.parametrize("more", ["", LONG])
async def test_a_revocation_aborts_the_upload(seeder: Seeder, more: str) -> None:
    line = await Line.open(seeder, buffer_bytes=8192)
    line.feed(seeder.piece(1, more))
    await until(lambda: len(seeder.server.uploads) == 1)
    seeder.access.revocations.add("boats", EPOCH + 1, user="b")
    seeder.server.recheck()
    assert await line.ended() < PIECE
    await until(lambda: seeder.server.slots.sending == 0)


@pytest.mark.parametrize("more", ["", LONG])
async def test_a_revocation_also_discards_the_bytes_in_the_kernel_buffer(seeder: Seeder, more: str) -> None:
    line = await Line.open(seeder, buffer_bytes=8192)
    assert line.theirs.transport is not None
    theirs = line.theirs.transport.get_extra_info("socket")
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, PIECE // 4)
    line.feed(seeder.piece(1, more))
    await until(lambda: len(seeder.server.uploads) == 1)
    await until(line.theirs.transport.get_write_buffer_size, what="the kernel's buffer is full")
    seeder.access.revocations.add("boats", EPOCH + 1, user="b")
    seeder.server.recheck()
    assert await line.ended() < PIECE // 4


async def test_a_lost_connection_can_be_reset() -> None:
    """A lost TLS connection has no socket any more."""

    class Lost(asyncio.Transport):
        aborted = False

        def abort(self) -> None:
            self.aborted = True

    lost = Lost()
    uploads.reset(lost)
    assert lost.aborted


async def test_an_upload_ends_when_its_token_expires(seeder: Seeder) -> None:
    seeder.server.uploads.limiter.set_rate(96 * 1024, 0.0)
    ends = (now_ms() // 1000 + 3) * 1000
    persistent, ending = await Line.open(seeder), await Line.open(seeder)
    persistent.feed(seeder.piece(1))
    ending.feed(seeder.piece(2, token=seeder.token("e", ends_ms=ends - now_ms())))
    await until(lambda: len(seeder.server.uploads) == 2)
    assert 0 < await ending.ended() < PIECE
    assert ends - 250 < now_ms() < ends + 250
    await until(lambda: len(seeder.server.uploads) == 1)
    seeder.server.uploads.limiter.set_rate(0, 0.0)
    assert (await persistent.answer())[2] == seeder.data(1)


@pytest.mark.parametrize("more", ["", LONG])
async def test_a_peer_that_stops_reading_loses_its_slot(
    seeder: Seeder, monkeypatch: pytest.MonkeyPatch, more: str
) -> None:
    monkeypatch.setattr(uploads, "WRITE_SECONDS_MAX", 0.3)
    line, other = await Line.open(seeder, buffer_bytes=8192), await Line.open(seeder, buffer_bytes=8192)
    line.feed(seeder.piece(1, more))
    other.feed(seeder.piece(2, token=seeder.token("another")))
    await until(lambda: len(seeder.server.uploads) == 2)
    assert (await other.answer())[2] == seeder.data(2)
    await until(lambda: not len(seeder.server.uploads), 10)
    assert await line.ended() < PIECE
    assert seeder.server.slots.sending == 0


@pytest.mark.parametrize("change", ["other bytes", "shorter", "gone"])
async def test_a_response_lacks_just_the_chunks_of_a_changed_file(seeder: Seeder, change: str) -> None:
    line, file = await Line.open(seeder), seeder.source / "0005"
    if change == "gone":
        file.unlink()
    else:
        file.write_bytes(bytes(PIECE // 4) if change == "other bytes" else file.read_bytes()[:100])
    line.feed(seeder.piece(1))
    status, _, body = await line.answer()
    whole = chunks_in(seeder.data(1))
    assert (status, chunks_in(body)) == (200, whole[: PIECE // 4] + whole[PIECE // 2 :])
    assert seeder.doubted == ["hull/0005"]
    line.feed(seeder.piece(LAST))  # The connection is still usable.
    assert (await line.answer())[2] == seeder.data(LAST)


async def test_a_file_that_changes_during_an_upload_is_sent_as_it_was(seeder: Seeder) -> None:
    seeder.server.uploads.limiter.set_rate(64 * 1024, 0.0)
    line = await Line.open(seeder)
    line.feed(seeder.piece(1))
    await until(lambda: len(seeder.server.uploads) == 1)
    (seeder.source / "0007").write_bytes(bytes(PIECE // 4))
    seeder.server.uploads.limiter.set_rate(0, 0.0)
    assert (await line.answer())[2] == seeder.data(1)


async def test_a_request_is_checked_again_when_it_gets_a_slot(seeder: Seeder) -> None:
    tickets = seeder.take_all_slots()
    lines = [await Line.open(seeder) for _ in range(4)]
    lines[0].feed(seeder.piece(1, token=seeder.token("b")))
    lines[1].feed(seeder.next(1, token=seeder.token("c")))
    lines[2].feed(seeder.piece(2, token=seeder.token("d")))
    lines[3].feed(seeder.piece(3, token=seeder.token("e")))
    await until(lambda: seeder.server.slots.queued == 4)
    seeder.access.revocations.add("boats", EPOCH + 1, user="c")
    seeder.swarm.banned.add("d" * 52)
    lines[3].writer.transport.abort()
    await until(lambda: seeder.server.slots.queued == 3)
    for ticket in tickets:
        seeder.server.release_slot(ticket)
    assert (await lines[0].answer())[2] == seeder.data(1)
    assert (await lines[1].answer())[0] == 403
    assert (await lines[2].answer())[0] == 403
    assert seeder.server.slots.sending == 0


async def test_the_slot_of_a_request_that_is_gone_goes_to_the_next_request(seeder: Seeder) -> None:
    tickets = seeder.take_all_slots()
    leaving, staying = await Line.open(seeder), await Line.open(seeder)
    leaving.feed(seeder.piece(1, token=seeder.token("b")))
    staying.feed(seeder.piece(2, token=seeder.token("c")))
    await until(lambda: seeder.server.slots.queued == 2)
    seeder.server.release_slot(tickets.pop())
    leaving.theirs.connection_lost(None)  # This happens before the event loop starts the upload.
    leaving.writer.transport.abort()
    assert (await staying.answer())[2] == seeder.data(2)
    for ticket in tickets:
        seeder.server.release_slot(ticket)
    assert seeder.server.slots.sending == 0


@contextmanager
def no_descriptors() -> Iterator[None]:
    """Let this process open no more files."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.open(os.devnull, os.O_RDONLY)  # This is the lowest free descriptor.
    os.close(free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


async def rejected_requests(seeder: Seeder) -> tuple[Line, int, bytes]:
    """Send a request with short and with long headers; the responses must be equal. Return the last connection, status
    and body."""
    answers = []
    for more in ("", LONG):
        line = await Line.open(seeder)
        line.feed(seeder.piece(1, more))
        answers.append(await line.answer())
    assert answers[0] == answers[1]
    return line, answers[0][0], answers[0][2]


async def test_a_request_that_gets_no_slot_in_time_gets_a_retry_delay(
    seeder: Seeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "QUEUE_SECONDS_MAX", 0.2)
    tickets = seeder.take_all_slots()
    line, status, body = await rejected_requests(seeder)
    assert (status, b"busy" in body) == (429, True)
    assert seeder.server.slots.queued == 0
    for ticket in tickets:
        seeder.server.release_slot(ticket)
    line.feed(seeder.piece(1))
    assert (await line.answer())[0] == 200


async def test_a_full_queue_rejects_requests(seeder: Seeder) -> None:
    tickets = seeder.take_all_slots()
    now = asyncio.get_running_loop().time()
    ticket = tickets[-1] - 1
    while seeder.server.slots.request("b" * 52, ticket, now) is False:
        ticket -= 1
    _, status, _ = await rejected_requests(seeder)
    assert status == 429


async def test_a_lost_connection_frees_its_slot_and_its_files(seeder: Seeder) -> None:
    descriptors = len(list(Path("/proc/self/fd").iterdir()))
    for more in ("", LONG):
        line = await Line.open(seeder, buffer_bytes=8192)
        line.feed(seeder.piece(1, more))
        await until(lambda: len(seeder.server.uploads) == 1)
        line.writer.transport.abort()
        await until(lambda: not seeder.server.http.connections)
        await until(lambda: seeder.server.slots.sending == 0)
    assert len(list(Path("/proc/self/fd").iterdir())) <= descriptors


@pytest.mark.parametrize("more", ["", LONG])
async def test_a_share_is_not_withdrawn_when_too_many_files_are_open(tmp_path: Path, more: str) -> None:
    """Other peers can cause that, and must not be able to end a share."""
    async with seeding(tmp_path) as seeder:
        line = await Line.open(seeder)
        line.feed(seeder.piece(LAST, more))
        assert (await line.answer())[0] == 200
        with no_descriptors():
            line.feed(seeder.piece(1, more))
            assert await line.ended() == 0
        assert not seeder.doubted
        assert (seeder.server.slots.sending, seeder.server.slots.queued) == (0, 0)
        line = await Line.open(seeder)
        line.feed(seeder.piece(1, more))
        assert (await line.answer())[2] == seeder.data(1)


async def test_a_peer_that_stops_ends_its_uploads(seeder: Seeder) -> None:
    line = await Line.open(seeder, buffer_bytes=8192)
    waiting = await Line.open(seeder)
    line.feed(seeder.piece(1))
    await until(lambda: len(seeder.server.uploads) == 1)
    for ticket in range(-7, 0):
        assert seeder.server.slots.request(f"x{ticket}", ticket, 0.0) is True
    waiting.feed(seeder.piece(2, token=seeder.token("c")))
    await until(lambda: (len(seeder.server.uploads), seeder.server.slots.queued) == (1, 1))
    async with asyncio.timeout(5):
        await seeder.server.stop()
    assert await line.ended() < PIECE
    assert await waiting.ended() == 0


@pytest.mark.parametrize("holders", [["mal"] * 8, ["key:a:1"] * 4 + ["key:b:2"] * 4])
async def test_slow_readers_of_one_user_cannot_keep_all_slots(
    seeder: Seeder, monkeypatch: pytest.MonkeyPatch, holders: list[str]
) -> None:
    monkeypatch.setattr(server, "PREEMPT_SECONDS", 0.05)
    monkeypatch.setattr(HeadStart, "may_send", lambda *_: True)
    lines = []
    for device, user in zip("cdefghijk", [*holders, holders[0]], strict=True):
        lines.append(await Line.open(seeder, buffer_bytes=8192))
        lines[-1].feed(seeder.piece(1, token=seeder.token(device, user=user)))
    await until(lambda: len(seeder.server.uploads) == 8 and seeder.server.slots.queued == 1)
    lines.append(bens := await Line.open(seeder))
    bens.feed(seeder.piece(LAST))
    assert (await bens.answer())[0] == 200
    for line in lines:
        line.writer.transport.abort()


async def test_unread_metadata_responses_are_limited_by_their_size(
    seeder: Seeder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One response fills the limit of a user, and four that of the group."""
    monkeypatch.setattr(server, "memory_limit_bytes", lambda: 64 << 20)
    monkeypatch.setattr(HeadStart, "may_send", lambda *_: True)
    (tmp_path / seeder.swarm.manifest_id).write_bytes(bytes(2 << 20))
    lines, statuses = [], []
    for user in "bbcdef":
        lines.append(line := await Line.open(seeder, buffer_bytes=8192))
        line.feed(
            f"GET /v2/swarms/{seeder.swarm.manifest_id}/manifest HTTP/1.1\r\nHost: peer\r\n"
            f"Authorization: Bearer {seeder.token(user)}\r\n\r\n".encode()
        )
        statuses.append(int((await line.reader.readline()).split()[1]))
    for line in lines:
        line.writer.transport.abort()
    assert statuses == [200, 429, 200, 200, 200, 429]
