"""A device's offer to run a tracker, and its join after an operator has approved the offer.

The device generates the secret of a tracker invite itself, saves it in its home, and publishes only the hash.
The secret therefore never travels between people.

See docs/decisions/invites-and-devices.md. Only the device that asked can redeem the invite, because it must also
present its login. A home without the saved secret never joins.
"""

from __future__ import annotations

from pathlib import Path

from cluster.api.invite_links import hash_secret, new_secret
from cluster.client.client import TrackerClient
from cluster.client.link_addresses import new_invite_link
from peer.embedded_tracker.node import NodeAddress, join_as_tracker
from peer.home.saved_login import load_login
from peer.home.settings_file import replace_trackers
from trimaran.settings import HomeOptions
from trimaran.system.durable_files import write_durably


def _secret_file(home: Path) -> Path:
    # The scanner knows this name and never shares the file. A web UI token could otherwise obtain the secret.
    return home / "tracker-offer"


def has_offer(home: Path) -> bool:
    return _secret_file(home).exists()


def offer_hash(home: Path) -> str:
    """Return the hash of the home's offer, and create the offer if there is none. Blocks. Raises `OSError`."""
    if not has_offer(home):
        write_durably(_secret_file(home), new_secret().encode(), mode=0o600)
    return hash_secret(_secret_file(home).read_text())


def withdraw_offer(home: Path) -> None:
    _secret_file(home).unlink(missing_ok=True)


async def join_with_offer(options: HomeOptions, trackers: TrackerClient) -> None:
    """Redeem the approved offer, and create the home's tracker. The caller starts it, and withdraws the offer.

    Raises `TrackerError`, `NodeError`, `TrimaranError` and `OSError`, after which the call can be repeated.
    """
    home = options.home_folder
    link = (await new_invite_link(trackers, "tracker"))._replace(secret=_secret_file(home).read_text())
    replace_trackers(await join_as_tracker(options, link, NodeAddress(), login=load_login(home)))
