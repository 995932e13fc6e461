"""The invite file, which lets a machine join the cluster as a node.

It has a secret, the node that made it (the inviter), the cluster's CA, and the new node's id and Raft address. `join.py`
writes it, and `init.py` reads it on the machine that joins. `state_machine/rules/node_invites.py` decides whether it counts.
"""

from __future__ import annotations

import base64
import hashlib

import msgspec

from cluster.service.authority import AuthorityError

INVITE_PREFIX = "trimaran-invite-1."


class Invite(msgspec.Struct, frozen=True, kw_only=True):
    """The content of an invite file."""

    node_id: str
    raft: str
    cluster_id: str
    inviter: str  # URL of the node that made it
    ca_pem: str
    secret: str
    expires_at_ms: int

    def encode(self) -> str:
        body = msgspec.json.encode(self)
        check = hashlib.sha256(body).digest()[:4]
        return INVITE_PREFIX + base64.urlsafe_b64encode(check + body).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> Invite:
        """Read an invite, ignoring line breaks. Raises `AuthorityError` when it is damaged or none at all."""
        stripped = "".join(text.split())
        if not stripped.startswith(INVITE_PREFIX):
            raise AuthorityError("this is not an invite for a tracker", field="join")
        coded = stripped.removeprefix(INVITE_PREFIX)
        try:
            data = base64.b64decode(coded + "=" * (-len(coded) % 4), altchars=b"-_", validate=True)
            if hashlib.sha256(data[4:]).digest()[:4] != data[:4]:
                raise AuthorityError("the invite is damaged: copy all of it again", field="join")
            return msgspec.json.decode(data[4:], type=cls)
        except (ValueError, msgspec.MsgspecError) as error:
            raise AuthorityError("the invite is damaged: copy all of it again", field="join") from error
