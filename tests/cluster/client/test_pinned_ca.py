"""Fetching the pinned CA when a man in the middle responds."""

from __future__ import annotations

import errno
import socket

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.api.invite_links import InviteLink, ca_pin_from_pem, new_secret
from cluster.client.errors import Unavailable
from cluster.client.pinned_ca import WrongClusterError, fetch_ca
from cluster.node.certificates.authority import ClusterAuthority


async def test_extra_certificate_after_the_pinned_one_is_not_trusted() -> None:
    real, attackers = ClusterAuthority.make("real").pem, ClusterAuthority.make("attacker").pem

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(text=real + attackers)

    async with RawTestServer(answer) as server:
        link = InviteLink(
            "group", "crew", f"http://127.0.0.1:{server.port}", new_secret(), ca_pin_from_pem(real)
        )
        assert await fetch_ca(link) == real.encode()


@pytest.mark.parametrize(
    ("status", "error"), [(429, Unavailable), (503, Unavailable), (404, WrongClusterError)]
)
async def test_a_busy_tracker_is_not_mistaken_for_another_cluster(
    status: int, error: type[Exception]
) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        return web.Response(status=status)

    pin = ca_pin_from_pem(ClusterAuthority.make("real").pem)
    async with RawTestServer(respond) as server:
        with pytest.raises(error):
            await fetch_ca(InviteLink("group", "crew", f"http://127.0.0.1:{server.port}", new_secret(), pin))


@pytest.mark.parametrize(("others", "is_local"), [((), True), (("https://tracker.example:7000",), False)])
async def test_an_unreachable_local_invite_names_the_senders_switch(
    monkeypatch: pytest.MonkeyPatch, others: tuple[str, ...], is_local: bool
) -> None:
    def unreachable(_socket: socket.socket, _address: object) -> None:
        raise OSError(errno.EHOSTUNREACH, "No route to host")

    monkeypatch.setattr(socket.socket, "connect", unreachable)
    pin = ca_pin_from_pem(ClusterAuthority.make("real").pem)
    with pytest.raises(Unavailable) as raised:
        await fetch_ca(InviteLink("group", "crew", "https://192.168.1.2:7000", new_secret(), pin, others))
    assert ("Allow connections from other networks" in raised.value.hint) == is_local
