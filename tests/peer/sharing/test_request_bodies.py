"""The piece server accepts the largest valid request bodies, and does not buffer larger ones."""

from __future__ import annotations

import msgspec
import pytest
from one_seeder import Line, Seeder

from peer.manifest import SIZE_BYTES_MAX
from peer.swarm.messages import RANGES_MAX, PieceBody, swarm_path


def head(seeder: Seeder, resource: str, length: int) -> bytes:
    return (
        f"POST {swarm_path(seeder.swarm.manifest_id, resource)} HTTP/1.1\r\nHost: peer\r\n"
        f"Authorization: Bearer {seeder.token()}\r\nContent-Length: {length}\r\n\r\n"
    ).encode()


@pytest.mark.parametrize("resource", ["pieces/0", "next", "pages", "lists", "verify"])
async def test_a_large_body_is_rejected_before_it_arrives(seeder: Seeder, resource: str) -> None:
    line = await Line.open(seeder)
    line.feed(head(seeder, resource, 100_000))
    assert (await line.answer())[0] == 413


async def test_the_longest_list_of_ranges_is_accepted(seeder: Seeder) -> None:
    body = msgspec.msgpack.encode(PieceBody([(SIZE_BYTES_MAX - 1, SIZE_BYTES_MAX)] * RANGES_MAX))
    line = await Line.open(seeder)
    line.feed(head(seeder, "pieces/0", len(body)) + body)
    assert (await line.answer())[0] == 200


async def test_a_body_without_a_length_is_rejected(seeder: Seeder) -> None:
    line = await Line.open(seeder)
    chunked = head(seeder, "pieces/0", 0).replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")
    line.feed(chunked + b"1\r\n\x80\r\n0\r\n\r\n")
    assert (await line.answer())[0] == 400
