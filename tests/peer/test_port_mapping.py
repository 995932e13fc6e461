"""Which addresses from a router count as external addresses."""

from __future__ import annotations

import pytest

from peer.router import nat_pmp
from peer.router.mapping import Mapping
from peer.router.port_mapping import PortMapping


@pytest.mark.parametrize(
    ("host", "outside"),
    [("11.1.1.1", "11.1.1.1:9"), ("192.168.1.2", ""), ("100.64.0.9", ""), ("0.0.0.0", "")],
)
async def test_a_private_address_of_the_router_is_not_announced(
    monkeypatch: pytest.MonkeyPatch, host: str, outside: str
) -> None:
    monkeypatch.setattr("peer.router.nat_pmp._request_mapping", lambda *_: Mapping(host, 9, 60))
    told: list[str] = []
    await PortMapping(7300, told.append).renew()
    assert told == [outside]


async def test_a_mapping_to_port_zero_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """An invalid address of this peer would end the DHT and LAN discovery of a send link."""
    responses = iter([[bytes([11, 1, 1, 1])], [0, 60]])
    monkeypatch.setattr("peer.router.nat_pmp.default_gateway", lambda: "127.0.0.1")
    monkeypatch.setattr("peer.router.nat_pmp._exchange", lambda *_: next(responses))
    with pytest.raises(OSError, match="no port"):
        await nat_pmp.request_mapping(7300, 7300, 60)
