"""Reading an invite, with which a machine joins the cluster as a node. `init.py` calls `read_invite`.

An invite is a tracker link (`cluster/api/group_links.py`). Nodes of earlier builds make another text, which is still read.
"""

from __future__ import annotations

import base64
import hashlib
from contextlib import suppress
from typing import NamedTuple

import msgspec

from cluster.api.group_links import LinkError, TrackerLink, parse_link, pin_of
from cluster.service.authority import AuthorityError

_EARLIER_PREFIX = "trimaran-invite-1."


class Invite(NamedTuple):
    link: TrackerLink
    ca_pem: str | None = None  # only from earlier builds, whose nodes may not show their CA


class _EarlierInvite(msgspec.Struct):
    node_id: str
    raft: str
    inviter: str
    ca_pem: str
    secret: str


def read_invite(text: str) -> Invite:
    """Read an invite, ignoring line breaks. Raises `AuthorityError` when it is damaged or none at all."""
    text = "".join(text.split())
    if text.startswith(_EARLIER_PREFIX):
        return _read_earlier(text.removeprefix(_EARLIER_PREFIX))
    try:
        link = parse_link(text)
    except LinkError:
        link = None
    if not isinstance(link, TrackerLink):
        raise AuthorityError("this is no whole invite for a tracker: trimaran-tracker:…")
    return Invite(link)


def _read_earlier(coded: str) -> Invite:
    """`coded` is the base64 of a checksum and JSON."""
    with suppress(ValueError, msgspec.MsgspecError):
        data = base64.b64decode(coded + "=" * (-len(coded) % 4), altchars=b"-_", validate=True)
        if hashlib.sha256(data[4:]).digest()[:4] == data[:4]:
            said = msgspec.json.decode(data[4:], type=_EarlierInvite)
            link = TrackerLink(said.inviter, said.secret, pin_of(said.ca_pem), said.node_id, said.raft)
            return Invite(link, said.ca_pem)
    raise AuthorityError("the invite is damaged: copy all of it again")
