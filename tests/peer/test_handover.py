"""A device accepts an unknown node only with the signature of a node that it knows."""

from __future__ import annotations

from cluster.api import certificates
from cluster.api.signatures import sign
from peer.home.home import HomeCluster

OLD_KEY = certificates.new_key()
OLD = certificates.key_fingerprint(OLD_KEY.public_key())
HANDOVER = sign(OLD_KEY, "handover", "new")


def with_nodes(*keys: str) -> HomeCluster:
    return HomeCluster(user="ana", trackers=(), node_keys=keys)


def test_only_a_known_nodes_signature_of_that_key_counts() -> None:
    assert with_nodes(OLD).is_successor("new", HANDOVER)
    assert not with_nodes(OLD).is_successor("other", HANDOVER)
    assert not with_nodes("third").is_successor("new", HANDOVER)
    for forged in ("", "00.00", sign(OLD_KEY, "forwarding", "new")):
        assert not with_nodes(OLD).is_successor("new", forged)


def test_a_removed_successor_stays_rejected() -> None:
    after_removal = with_nodes(OLD).succeeding(with_nodes(OLD, "new"))
    assert not with_nodes(OLD).succeeding(after_removal).is_successor("new", HANDOVER)


ANAS, BENS = "https://11.0.0.1:7000", "https://11.0.0.2:7000"


def in_homes(**public_urls: tuple[str, ...]) -> HomeCluster:
    return HomeCluster(user="ana", trackers=(), node_keys=tuple(public_urls), public_urls=public_urls)


def test_the_public_address_of_a_removed_node_is_avoided_until_it_is_listed_again() -> None:
    both = in_homes(ana=(ANAS,), ben=(BENS,))
    without_ben = in_homes(ana=(ANAS,)).succeeding(both)
    assert without_ben.former_node_urls == (BENS,)
    assert in_homes(ana=(ANAS,)).succeeding(without_ben).former_node_urls == (BENS,)
    assert not both.succeeding(without_ben).former_node_urls
    assert not in_homes(new=()).succeeding(both).former_node_urls, "the device would know no other way in"


def test_an_incomplete_status_neither_causes_nor_hides_a_removal() -> None:
    withheld = in_homes(ana=(), ben=()).succeeding(in_homes(ana=(ANAS,), ben=(BENS,)))
    without_quorum = with_nodes("ana").succeeding(withheld)
    assert not without_quorum.former_node_urls
    assert in_homes(ana=()).succeeding(without_quorum).former_node_urls == (BENS,)
