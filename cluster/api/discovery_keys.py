"""The keys under which trackers in homes announce themselves in the BitTorrent DHT.

The trackers replicate one *discovery secret*. Each device gets its own *discovery key*, from which it derives a new
info hash every day. A tracker announces under the info hashes of the team's devices, so a key becomes useless when
its device or user is removed, and no other device needs a new one.

The labels are part of the protocol: devices with different labels would not find the trackers.
"""

from __future__ import annotations

import hmac

from trimaran.network.dht import rendezvous_days


def discovery_key(secret: bytes, peer_id: str, login_key: str) -> str:
    """Return a device's key, in hex. A new login gives a new key, which a copy of the device does not have."""
    return hmac.digest(secret, f"trimaran discovery key {peer_id} {login_key}".encode(), "sha256").hex()


def info_hashes(key: str) -> list[bytes]:
    """Return the 20-byte info hashes that are in use now. Without the key, those of two days cannot be linked."""
    labels = [f"trimaran trackers {day}".encode() for day in rendezvous_days()]
    return [hmac.digest(key.encode(), label, "sha256")[:20] for label in labels]
