"""The limits of upload and download rates."""

from __future__ import annotations

import asyncio

import pytest
from one_seeder import PIECE, Line, Seeder

from peer.settings import peer_settings
from testkit.peers.sessions import Peers, options_of
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import Limits
from trimaran.values import RATE_MAX


async def test_the_upload_limit_holds_for_all_downloaders_together(seeder: Seeder) -> None:
    loop = asyncio.get_running_loop()
    seeder.server.uploads.limiter.set_rate(1 << 20, loop.time())
    began = loop.time()
    lines = [await Line.open(seeder) for _ in range(4)]
    for index, (line, who) in enumerate(zip(lines, "bcde", strict=True)):
        line.feed(seeder.piece(index, token=seeder.token(who)))
    for index, line in enumerate(lines):
        assert (await line.answer())[2] == seeder.data(index)
    assert loop.time() - began >= 0.9 * (4 * PIECE - (64 << 10)) / (1 << 20)


async def test_limits_are_saved_for_the_next_start(peers: Peers) -> None:
    ada = await peers.open("ada")
    said = Limits(up_bytes_per_second=3 << 20, down_bytes_per_second=5 << 20)
    assert await ada.limits(up_bytes_per_second=3 << 20, down_bytes_per_second=5 << 20) == said
    assert peer_settings(options_of(peers.settings("ada"))).limits == said
    engine = await ada.start_engine()
    assert await ada.limits() == said
    assert engine.server.uploads.limiter.bytes_per_second == 3 << 20
    await ada.limits(up_bytes_per_second=0)
    assert engine.server.uploads.limiter.bytes_per_second == 0


@pytest.mark.parametrize("running", [False, True])
async def test_two_changes_at_once_do_not_undo_each_other(peers: Peers, running: bool) -> None:
    ada = await peers.open("ada")
    if running:
        await ada.start_engine()
    await asyncio.gather(
        ada.limits(up_bytes_per_second=3 << 20),
        ada.limits(down_bytes_per_second=5 << 20),
    )
    assert await ada.limits() == Limits(up_bytes_per_second=3 << 20, down_bytes_per_second=5 << 20)


@pytest.mark.parametrize("bad", [{"up_bytes_per_second": -1}, {"down_bytes_per_second": RATE_MAX + 1}])
async def test_invalid_limits_are_refused(peers: Peers, bad: dict[str, int]) -> None:
    ada = await peers.open("ada")
    with pytest.raises(TrimaranError) as refused:
        await ada.limits(**bad)
    assert refused.value.exit_code is Exit.USAGE
    assert await ada.limits() == Limits()
