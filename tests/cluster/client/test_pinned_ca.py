"""Fetching the pinned CA when a man in the middle responds."""

from __future__ import annotations

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from cluster.api.invite_links import InviteLink, new_secret, pin_of
from cluster.client.pinned_ca import fetch_ca
from cluster.node.certificates.authority import ClusterAuthority


async def test_extra_certificate_after_the_pinned_one_is_not_trusted() -> None:
    real, attackers = ClusterAuthority.make("real").pem, ClusterAuthority.make("attacker").pem

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(text=real + attackers)

    async with RawTestServer(answer) as server:
        link = InviteLink("group", "crew", f"http://127.0.0.1:{server.port}", new_secret(), pin_of(real))
        assert await fetch_ca(link) == real.encode()
