"""The target of a rendezvous dials only the caller, and sends nothing that the caller has chosen."""

from __future__ import annotations

import asyncio
import re
import socket

import pytest

from cluster.api.types import SocketAddress
from peer.swarm import rendezvous
from peer.swarm.authorization import RequestRejectedError
from peer.swarm.rendezvous import Circuit, RendezvousBody, RendezvousTarget, Technique, may_dial


@pytest.mark.parametrize(
    ("caller", "target", "local", "paths"),
    [
        pytest.param("11.0.0.1", "11.0.0.2", "192.168.1.2", {"reversed", "punched"}, id="two homes"),
        pytest.param("11.0.0.1", "11.0.0.1", "192.168.1.2", set(), id="load balancer"),
        pytest.param("192.168.1.1", "11.0.0.2", "192.168.1.2", set(), id="caller in the tracker's network"),
        pytest.param("10.0.0.1", "10.0.0.2", "10.0.0.2", {"punched"}, id="one office"),
        pytest.param("127.0.0.1", "11.0.0.2", "11.0.0.2", set(), id="caller on the tracker's host"),
        pytest.param("169.254.169.254", "10.0.0.2", "10.0.0.2", set(), id="link-local"),
    ],
)
def test_which_observed_addresses_are_dialled(caller: str, target: str, local: str, paths: set[str]) -> None:
    assert {technique.path for technique in Technique if may_dial(caller, target, local, technique)} == paths


async def test_reversals_hide_the_secret_and_are_limited_for_each_user(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rendezvous, "may_dial", lambda *_: True)
    monkeypatch.setattr(rendezvous, "ATTEMPTS_PER_USER_MAX", 1)
    monkeypatch.setattr(rendezvous, "CONNECT_SECONDS", 3600)
    received: asyncio.Queue[bytes] = asyncio.Queue()

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        received.put_nowait(await reader.read())
        writer.close()

    target = RendezvousTarget(lambda opened, *_: opened.close())
    circuit = Circuit(SocketAddress(ip="127.0.0.1", port=1))
    circuit.target.set_result(circuit.caller)
    async with await asyncio.start_server(record, "127.0.0.1", 0) as victim:
        body = RendezvousBody(Technique.REVERSAL, [victim.sockets[0].getsockname()[1]], b"\nFLUSHALL\n")
        with socket.socket() as relay:
            for user in ("mal", "ben"):
                await target.answer(circuit, relay, user, body)
                assert re.fullmatch(rb"TRIMARAN-REVERSE [0-9a-f]{64}\n", await received.get())
                with pytest.raises(RequestRejectedError, match="Too many"):
                    await target.answer(circuit, relay, user, body)
