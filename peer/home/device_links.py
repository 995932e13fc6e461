"""What a computer sends to the trackers when it makes a device link, or uses one.

`peer/verbs/` does both for a person's next computer, and `peer/process/copied_home.py` for a copied home.
"""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric import ec

from cluster.api import certificates
from cluster.api.computer import computer_name
from cluster.api.group_links import hash_of
from cluster.api.types import DEVICE_LINK_SECONDS_MAX, NewComputerBody
from peer.home.kept_account import KeptAccount
from trimaran.errors import usage_error


def check_device_link_seconds(valid_seconds: int) -> None:
    if not 1 <= valid_seconds <= DEVICE_LINK_SECONDS_MAX:
        raise usage_error("Such a link lasts at most a day.", "Nothing was done. Choose a shorter time.")


def new_computer_body(secret: str, account: KeptAccount, key: ec.EllipticCurvePrivateKey) -> NewComputerBody:
    """Return the request that makes `account.password` the password of this computer, whose peer has `key`."""
    return NewComputerBody(
        user=account.user,
        secret=secret,
        peer_id=certificates.peer_id_of_key(key.public_key()),
        csr_pem=certificates.peer_request(key),
        name=computer_name(),
        password_hash=hash_of(account.password),
    )
