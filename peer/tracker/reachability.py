"""Describes whether other peers can connect to this one, for `status`."""

from __future__ import annotations

from typing import Final

from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.relay_client import RelayClient
from trimaran.network.addresses import is_loopback_url

# The clock error beyond which this peer rejects valid peer certificates. They are backdated by one day, and
# renewed two to three days before they expire.
CERTIFICATE_BEHIND_MS_MAX: Final = 86_400_000
CERTIFICATE_AHEAD_MS_MAX: Final = 2 * 86_400_000


def describe_reachability(addresses: list[str], relay: RelayClient, clock: ClusterClock) -> str:
    """Return whole sentences about this peer's addresses, its relay, and a wrong clock."""
    listed = ", ".join(addresses)
    if not addresses:
        sentences = ["This device has no network address."]
    elif all(map(is_loopback_url, (*addresses, *relay.relay_urls()))):
        sentences = [f"Only peers on this device can reach this one at {listed}."]
    elif relay.url and relay.problem:
        sentences = [
            f"Other peers reach this one at {listed}, or with the help of the trackers.",
            relay.problem,
        ]
    elif relay.url:
        sentences = [
            f"Other peers reach this one at {listed} or, failing that, with the help of the trackers."
        ]
    else:
        sentences = [
            f"Other peers must be able to connect to {listed}, because no tracker relays for this one now."
        ]
        if relay.problem:
            sentences.append(relay.problem)
    if error := clock.error:
        sentences.append(f"{error[0].upper()}{error[1:]}. Correct the clock.")
    if not -CERTIFICATE_BEHIND_MS_MAX < clock.ahead_ms < CERTIFICATE_AHEAD_MS_MAX:
        sentences.append(
            "Until then, this device rejects other peers' certificates and cannot share or download."
        )
    return " ".join(sentences)
