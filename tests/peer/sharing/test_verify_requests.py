"""A request to verify files reads the disk, reveals only the group's content, and takes a bounded share of the time."""

from __future__ import annotations

import asyncio
import threading

import msgspec
import pytest
from one_seeder import Line, Seeder

from peer.sharing import server
from peer.swarm.messages import VERIFIED_FILES_MAX, FileRef, Verified, VerifyBody, swarm_path
from testkit.waiting import HANG_SECONDS


def shared_file(seeder: Seeder) -> FileRef:
    manifest = seeder.server.store.manifest(seeder.swarm.manifest_id)
    assert manifest is not None
    return manifest.files[0].file_hash, manifest.files[0].size_bytes


async def verify(seeder: Seeder, *files: FileRef, user: str = "b") -> Verified | int:
    body = msgspec.msgpack.encode(VerifyBody(list(files)))
    line = await Line.open(seeder)
    line.feed(
        f"POST {swarm_path(seeder.swarm.manifest_id, 'verify')} HTTP/1.1\r\nHost: peer\r\n"
        f"Authorization: Bearer {seeder.token(user)}\r\nContent-Length: {len(body)}\r\n\r\n".encode()
        + body
    )
    status, _, response = await line.answer()
    return msgspec.msgpack.decode(response, type=Verified) if status == 200 else status


async def test_only_an_intact_file_is_confirmed(seeder: Seeder) -> None:
    file_hash, size_bytes = file = shared_file(seeder)
    asked = [file, (file_hash, size_bytes - 1), (file_hash, 0), (bytes(32), 5)]
    assert await verify(seeder, *asked) == Verified([True, False, False, False], 0)
    assert not seeder.doubted
    with (seeder.source / "0000").open("ab") as source:
        source.write(b"more")
    assert await verify(seeder, file) == Verified([False], 0)
    assert seeder.doubted


async def test_a_request_stops_at_its_deadline(seeder: Seeder) -> None:
    seeder.server.piece_read_seconds = 0
    files = [shared_file(seeder)] * VERIFIED_FILES_MAX
    assert await verify(seeder, *files) == Verified([True], 0)
    assert await verify(seeder, *files, files[0]) == 400


async def test_a_user_who_has_spent_the_budget_waits_and_others_do_not(
    seeder: Seeder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "VERIFY_TIME_SHARE", 1e-9)
    monkeypatch.setattr(server, "VERIFY_BURST_SECONDS", 0)
    files = [shared_file(seeder)] * 20
    async with asyncio.timeout(HANG_SECONDS):
        while await verify(seeder, *files) != 429:
            pass
    assert await verify(seeder, files[0], user="c") == Verified([True], 0)


async def test_a_user_has_one_request_at_a_time(seeder: Seeder) -> None:
    file, is_started, may_end = shared_file(seeder), threading.Event(), threading.Event()

    def hang(*_: object) -> Verified:
        is_started.set()
        may_end.wait(HANG_SECONDS)
        return Verified([True], 0)

    seeder.server.verifier.verify = hang  # type: ignore[method-assign, assignment]
    first = asyncio.create_task(verify(seeder, file))
    await asyncio.to_thread(is_started.wait, HANG_SECONDS)
    assert await verify(seeder, file) == 429
    may_end.set()
    assert await first == Verified([True], 0)


@pytest.mark.parametrize(
    "response",
    [Verified([], 0), Verified([], 10), Verified([], 99), Verified([True], 5), Verified([True] * 2, 0)],
)
def test_a_response_must_make_progress_within_the_request(response: Verified) -> None:
    assert not response.advances(VerifyBody([(bytes(32), 99)], offset=10))
