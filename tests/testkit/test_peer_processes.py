"""Commands do not outlive a killed or restarted peer."""

from __future__ import annotations

import asyncio
from pathlib import Path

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
    return Peer("ada", tmp_path / "ada", ["https://127.0.0.1:1"], tmp_path / "ca.pem", program=SERVES)


async def until_command_started(peer: Peer) -> None:
    async with asyncio.timeout(10):
        while not peer.commands:
            await asyncio.sleep(0.01)


async def test_no_command_outlives_its_peer(peer: Peer) -> None:
    """A surviving command would lock the home that the restarted peer needs."""
    command = asyncio.create_task(peer.run("get"))
    await until_command_started(peer)
    (process,) = peer.commands
    peer.kill()
    with pytest.raises(CommandFailed):
        await command
    assert process.returncode == -9


async def test_starting_a_peer_kills_commands_that_began_while_it_was_down(peer: Peer) -> None:
    command = asyncio.create_task(peer.run("share"))
    await until_command_started(peer)
    (process,) = peer.commands
    try:
        await peer.start()
        assert peer.peer_id == "p"
        assert process.returncode == -9, "the command still holds the home"
        with pytest.raises(CommandFailed):
            await command
    finally:
        peer.kill()
