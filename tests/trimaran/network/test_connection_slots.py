"""Fair eviction of connections."""

from __future__ import annotations

from trimaran.network.acceptor import ConnectionSlots, client_network


def test_owner_with_most_connections_loses_its_oldest() -> None:
    slots: ConnectionSlots[str] = ConnectionSlots(4)
    for connection, owner in (("a1", "a"), ("b1", "b"), ("a2", "a"), ("a3", "a")):
        assert slots.take(connection, owner) is None
    assert slots.take("c1", "c") == "a1"
    assert slots.take("b2", "b") == "a2"
    assert slots.release("b1")
    assert not slots.release("b1")
    assert len(slots) == 3


def test_new_connection_counts_towards_its_owner() -> None:
    slots: ConnectionSlots[str] = ConnectionSlots(2)
    slots.take("quiet", "a")
    slots.take("first", "b")
    assert slots.take("second", "b") == "first"


def test_ipv6_addresses_are_grouped_by_prefix() -> None:
    assert client_network("2001:db8:1:2::1") == client_network("2001:db8:1:2:ffff::9") == "2001:db8:1:2::/64"
    assert client_network("2001:db8:1:3::1") != client_network("2001:db8:1:2::1")
    assert client_network("fe80::1%eth0") == "fe80::/64"
    assert client_network("::ffff:192.0.2.7") == client_network("192.0.2.7") == "192.0.2.7"
