"""Commands for peers, their leases and their swarms."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from state_machine.fields import (
    FileName,
    InRequest,
    ManifestId,
    Number,
    PeerId,
)
from state_machine.operations import Answer, Done, Operation, Route
from state_machine.timestamps import Milliseconds

from .base import Command


class PutPeer(Command, tag="peer.put"):
    """Bind a peer to a user, after the peer's certificate was issued. Refused for the peer of another user."""

    peer_id: str
    user: str
    at_ms: Milliseconds
    session_id: str = ""  # of the session with which the peer is signed in
    name: str = ""  # of its computer; a peer without a name gets it
    session_expiry_ms: Milliseconds = 0  # both as in `RemovePeer`, for a peer that this one pushes out
    token_expiry_ms: Milliseconds = 0


class RemovePeer(Command, tag="peer.remove"):
    """Forget a user's peer, end its session, and void the tokens of the user's peers.

    The passwords that it keeps end, too, and so do the peers of homes that were copied from it.
    """

    peer_id: str
    actor: str
    at_ms: Milliseconds
    session_expiry_ms: Milliseconds  # when the last session issued until now expires
    token_expiry_ms: Milliseconds
    session_id: str = ""  # of the caller, whose own peer stays even if it is such a copy


class NoteHeard(Command, tag="peer.heard"):
    """Note that a peer of this user has saved the revocations up to `epoch`."""

    peer_id: str
    user: str
    epoch: int


class RunAnswer(Answer, frozen=True, kw_only=True):
    run: int  # that has the peer's key now


@Route("POST", "/v1/peers/{peer_id}/runs", own_peer=True, allows_keys=True)
class ClaimRun(Command, Operation[RunAnswer], tag="peer.run"):
    """Record which process has the peer's key, so that a cloned home is detected.

    Without `run`, a new run begins. With it, that run continues, and `later_run` is the run of a cloned home.
    """

    peer_id: Annotated[str, InRequest(PeerId)]
    run: Annotated[int, InRequest(Number)] = 0
    later_run: Annotated[int, InRequest(Number)] = 0
    actor: str = ""
    at_ms: Milliseconds = 0


class Fact(msgspec.Struct, frozen=True, array_like=True):
    """A peer has all or a part of one version of a file; with `gone`, it no longer offers any."""

    group: str
    name: str
    manifest_id: str
    complete: bool
    gone: bool = False
    kept: bool = False  # it is complete in the folder of a keeper


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """A peer's addresses and what changed in its files. With `whole`, `facts` is the complete list: the peer leaves
    all swarms that are not in it."""

    peer_id: str
    user: str
    addresses: tuple[str, ...]
    facts: tuple[Fact, ...]
    whole: bool = False
    leaving: bool = False  # the peer stops and leaves all swarms
    machine: str = ""  # the id of its computer; "" if it is not given
    ends_list: bool = False  # earlier commands have made the peer's holdings complete


class AnnouncePeers(Command, tag="peers.announce"):
    """Apply announcements. Repeating one changes nothing, so the command has no request id.

    The answer has an `AnnounceValue` for each announcement, with the facts that were not accepted: about groups that
    the user is not in, or versions that are no longer shared.
    """

    announcements: tuple[Announcement, ...]
    at_ms: Milliseconds


class RenewPeers(Command, tag="peers.renew"):
    """Renew the leases of the peers that a node heard from since it last proposed this command."""

    peer_ids: tuple[str, ...]


class ExpirePeers(Command, tag="peers.expire"):
    """End the leases of silent peers: (peer id, renewal counter).

    A lease with another counter was renewed and stays.
    """

    peers: tuple[tuple[str, int], ...]
    at_ms: Milliseconds = 0


class SweepHoldings(Command, tag="sweep.holdings"):
    """Remove some of a peer's void holdings in a group. Swarm keys that are not void are ignored."""

    group: str
    peer_id: str
    keys: tuple[str, ...]


PeerFault = Literal["bad_piece", "unreachable", "stalled"]


@Route("POST", "/v1/groups/{group}/reports", allows_keys=True)
class ReportPeer(Command, Operation[Done], tag="peer.report"):
    """Report a peer that sent a corrupt piece, is unreachable, or has stalled."""

    group: str
    name: Annotated[str, InRequest(FileName)]
    manifest_id: Annotated[str, InRequest(ManifestId)]
    peer_id: Annotated[str, InRequest(PeerId)]
    fault: PeerFault
    actor: str = ""
    at_ms: Milliseconds = 0


@Route("DELETE", "/v1/groups/{group}/quarantine/{peer_id}")
class LiftQuarantine(Command, Operation[Done], tag="peer.lift"):
    """Lift the ban of a peer."""

    group: str
    peer_id: Annotated[str, InRequest(PeerId)]
    actor: str = ""
    at_ms: Milliseconds = 0
