"""Operations on peers: binding them to users, announcements, swarms and the relay."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct, field

from state_machine import limits
from state_machine.commands import RunAnswer as RunAnswer
from state_machine.fields import (
    Address,
    CertificateRequest,
    FileName,
    GroupName,
    MachineId,
    ManifestId,
    PeerId,
)
from state_machine.operations import Answer, Body, Done, Operation, Page, Route
from state_machine.views import OwnPeerView, QuarantinedPeer, SwarmPeer


class PeerAnswer(Answer, frozen=True, kw_only=True):
    peer_id: str
    certificate_pem: str  # the peer's certificate, then that of its issuer; "" in an insecure cluster
    expires_at: str
    session: str = ""  # the caller's session with a new expiry, so that a running peer stays signed in
    session_expires_at: str = ""


@Route("PUT", "/v1/peers/{peer_id}", allows_keys=True, retry="safe", counts_as_change=True)
class PutPeer(Operation[PeerAnswer]):
    """Bind a peer to the user, and issue its certificate."""

    peer_id: PeerId
    csr_pem: CertificateRequest
    name: Annotated[str, Meta(max_length=255)] = ""  # of the device; used if the peer has none yet


class OwnPeersAnswer(Page, frozen=True, kw_only=True):
    peers: list[OwnPeerView]
    trackers: dict[str, str] = {}  # the URL of each node that runs in a home of the user, by its id
    key_made_at: str | None = None  # both are set if the caller is an access key that expires
    key_expires_at: str | None = None


@Route("GET", "/v1/peers", allows_keys=True)
class ListPeers(Operation[OwnPeersAnswer]):
    """List the caller's peers."""


@Route("DELETE", "/v1/peers/{peer_id}")
class RemovePeer(Operation[Done]):
    """Remove one of the caller's peers and its clones, and revoke their sessions and passwords."""

    peer_id: PeerId


class FactBody(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A peer has all or a part of one version of a file. With `gone`, it no longer offers any. With `kept`, a keeper
    has all of it in its own folder. The trackers do not track progress."""

    group: GroupName
    name: FileName
    manifest_id: ManifestId
    complete: bool
    gone: bool = False
    kept: bool = False


class AnnounceBody(Body, frozen=True, kw_only=True):
    """With `whole`, `facts` lists all files that the peer has, and the peer leaves all other swarms.

    With `leaving`, the peer stops, and leaves all swarms. Its complete files stay known as copies. `machine`
    is the id of its computer, in 32 hex digits.

    A longer list is sorted by `GROUP/NAME/MANIFEST_ID`, and sent in parts. Each is complete for the keys above the query
    `after`, up to the query `until`. The first has `whole` and no `after`; the last has no `until`.
    """

    addresses: Annotated[list[Address], Meta(max_length=limits.ADDRESSES_PER_PEER_MAX)]
    facts: Annotated[list[FactBody], Meta(max_length=limits.FACTS_PER_ANNOUNCE_MAX)]
    whole: bool = False
    leaving: bool = False
    machine: MachineId = ""


class DroppedFact(Struct, frozen=True, kw_only=True):
    """A fact that the trackers did not accept."""

    group: str
    name: str
    manifest_id: str
    reason: str


class AnnounceAnswer(Answer, frozen=True, kw_only=True):
    lease_seconds: float
    announce_seconds: float  # announce again within this time, even when nothing has changed
    whole_wanted: bool  # the next announcement must list all files (`whole`)
    dropped: list[DroppedFact]
    run: int = 0  # that has the peer's key (`claim_run`)
    copy_run: int = 0  # the runs after `run` up to this one are those of copied homes


_FACT_BYTES_MAX = 1024  # of a `FactBody` in JSON, with the longest names


@Route(
    "POST",
    "/v1/peers/{peer_id}/announce",
    own_peer=True,
    allows_keys=True,
    retry="safe",
    counts_as_change=True,
    body_bytes_max=limits.FACTS_PER_ANNOUNCE_MAX * _FACT_BYTES_MAX,
)
class Announce(Operation[AnnounceAnswer]):
    """Announce a peer's addresses and files."""

    peer_id: PeerId
    body: AnnounceBody
    after: Annotated[str, Meta(description="The facts are complete for the swarm keys above this one")] = ""
    until: Annotated[str, Meta(description="The facts are complete up to this swarm key")] = ""


class AddressCheck(Struct, frozen=True, kw_only=True):
    """What came of a node's attempt to reach a peer at one of its addresses."""

    address: str
    result: Literal["reached", "unreached", "untried"]
    reason: str = ""


class PeerCheckAnswer(Answer, frozen=True, kw_only=True):
    addresses: list[AddressCheck]
    now_ms: int  # the node's clock, in Unix epoch ms, when it sent this answer


@Route("POST", "/v1/peers/{peer_id}/check", allows_keys=True, retry="never", changes_nothing=True)
class CheckPeer(Operation[PeerCheckAnswer]):
    """Try to reach the calling peer at its addresses. This takes a few seconds if it is unreachable."""

    peer_id: PeerId
    addresses: Annotated[list[Address], Meta(max_length=limits.ADDRESSES_PER_PEER_MAX)]


class RelayMessage(Struct, frozen=True, kw_only=True):
    """One line of the answer to a peer that waits for connections. Without any field set, it only shows that the
    node is alive.

    For each connection, the peer connects to `address` of the first line, without TLS. It sends `ticket`, and then
    serves the connection as one that it has accepted.
    """

    address: str = ""  # URL at which other peers reach this one now
    ticket: str = ""
    caller: str = ""  # IP address of the other side


@Route(
    "POST",
    "/v1/peers/{peer_id}/relay",
    allows_keys=True,
    retry="safe",
    media_type="application/x-ndjson",
    stream_of=RelayMessage,
)
class RelayPeer(Operation[bytes]):
    """Relay connections to the calling peer, which others cannot reach. The response has a line for each."""

    peer_id: PeerId


# --- swarms -------------------------------------------------------------------------------------

SWARM_SAMPLE_PEERS = 30


class SwarmAnswer(Answer, frozen=True, kw_only=True):
    """The peers of one version of a file. Of more than 30, a random sample of 30; the file has their numbers."""

    group: str
    name: str
    manifest_id: str
    peers: list[SwarmPeer]


@Route("GET", "/v1/groups/{group}/files/{name}/swarm", role="member", allows_keys=True)
class ShowSwarm(Operation[SwarmAnswer]):
    """Show up to 30 peers that have pieces of a file."""

    group: str
    name: str
    manifest_id: Annotated[
        str | None, Meta(description="The version of the file; default: the current one")
    ] = None
    is_stuck: Annotated[bool, Meta(description="Include the sharer and the replicas in the sample")] = field(
        default=False, name="stuck"
    )


class QuarantineAnswer(Page, frozen=True, kw_only=True):
    peers: list[QuarantinedPeer]


@Route("GET", "/v1/groups/{group}/quarantine", role="member", allows_keys=True)
class ListQuarantine(Operation[QuarantineAnswer]):
    """List the banned peers."""

    group: str
