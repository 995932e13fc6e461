"""What a peer leaves behind when it is killed."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from testkit.peers import processes
from testkit.peers.processes import CommandFailed, Peer

SLEEPS = ("-c", "import time; time.sleep(30)")
SERVES = (
    "-c",
    """print('{"peer_id": "p", "listen": "127.0.0.1:1"}', flush=True); import time; time.sleep(30)""",
)


@pytest.fixture
def peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Peer:
    monkeypatch.setattr(processes, "PROGRAM", SLEEPS)
    return Peer("ada", tmp_path / "ada", ["http://127.0.0.1:1"], None, program=SERVES)


async def begun(peer: Peer) -> None:
    async with asyncio.timeout(10):
        while not peer.commands:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("dies_while", ["the command begins", "it runs"])
async def test_no_command_outlives_its_peer(
    peer: Peer, monkeypatch: pytest.MonkeyPatch, dies_while: str
) -> None:
    """It would go on by itself, and hold the home that the peer needs when it starts again."""
    started: list[asyncio.subprocess.Process] = []
    start = asyncio.create_subprocess_exec

    async def starting(*words: Any, **more: Any) -> asyncio.subprocess.Process:
        started.append(await start(*words, **more))
        if dies_while == "the command begins":
            peer.kill()
        return started[0]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", starting)
    command = asyncio.create_task(peer.run("get"))
    if dies_while == "it runs":
        await begun(peer)
        peer.kill()
    with pytest.raises(CommandFailed):
        await command
    assert started[0].returncode == -9


async def test_a_command_begun_while_its_peer_was_dead_ends_when_it_comes_back(peer: Peer) -> None:
    command = asyncio.create_task(peer.run("share"))
    await begun(peer)
    (process,) = peer.commands
    try:
        await peer.start()
        assert peer.peer_id == "p"
        assert process.returncode == -9, "the command still holds the home"
        with pytest.raises(CommandFailed):
            await command
    finally:
        peer.kill()
