"""The interface of the download scheduler: the events that it consumes and the actions that it emits.

The scheduler is a sans-I/O state machine. `DownloadDriver` owns the sockets, the disk and the clock, and uses it like this:

    scheduler.feed(event, now)    for each event; True means that `actions` should be called soon
    scheduler.actions(now)        once after a batch of events; the driver executes the actions in order
    scheduler.wake_at             when to call `actions` even without an event; None means no timer

`now` is a monotonic time in seconds.

The scheduler numbers its requests. A request ends with exactly one of the events `PieceVerified`, `PieceCorrupt` and
`PieceFailed`, or with the action `CancelRequest`. Later events for that request are ignored, except that a
late `PieceVerified` still marks its piece as present. The life cycle is:

    RequestPiece -> [PieceStarted] -> BytesArrived* -> PieceArrived -> PieceVerified | PieceCorrupt
    RequestNext  ->  PieceStarted  -> BytesArrived* -> PieceArrived -> PieceVerified | PieceCorrupt
                 ->  PieceFailed(NOTHING_TO_CHOOSE)

`PieceFailed` may occur at any point.

A *piece* is the unit of transfer, and consists of separately hashed *chunks*. A *token* is the trackers'
signed, expiring permission to download from a group, which each request carries.
"""

from __future__ import annotations

from enum import Enum
from typing import TypeAlias

from msgspec import Struct

from peer.bitfield import PieceSet


class Failure(Enum):
    """Why a piece request failed. The comments give the corresponding HTTP status."""

    BUSY = "the peer is busy"  # 429; `retry_after_seconds` says when to try again
    NOTHING_TO_CHOOSE = "every wanted piece already has a copy elsewhere"  # 204 to `RequestNext`
    REJECTED = "the peer rejected the token"  # 401, 403
    PIECE_MISSING = "the peer does not have the piece"  # 404
    CHUNKS_MISSING = "the peer has only a part of the piece"  # The rest must come from another peer.
    STALLED = "the peer stopped sending"
    DISCONNECTED = "the connection failed"
    MALFORMED = "the response does not follow the protocol"
    LOCAL = "this peer has no memory or disk space"  # The remote peer is not at fault.


class Fault(Enum):
    """A peer's misbehavior, as reported to the trackers. The values are part of the tracker API."""

    BAD_PIECE = "bad_piece"
    UNREACHABLE = "unreachable"
    STALLED = "stalled"


class WaitReason(Enum):
    """Why a download is waiting. The values are shown to users."""

    NO_PEERS = "no peer of this file can be reached"
    NO_PEERS_NO_TRACKER = "no peer of this file can be reached, and no tracker answers; trying again"
    PIECES_MISSING = "no reachable device has the rest"
    BUSY = "all peers are busy"
    REJECTED = "the peers reject this peer's token"
    TOKEN_EXPIRED = "the token has expired and no tracker can renew it; resumes when one returns"  # noqa: S105


# ---- Events, from the driver to the scheduler ----


class PeerJoined(Struct, frozen=True, gc=False):
    """A tracker or peer exchange (PEX) reported a peer. The event may repeat, for example with new addresses."""

    peer_id: str
    addresses: tuple[str, ...]
    complete: bool = False  # Whether it is a seeder. A later connection overrides this hint.
    unverified: bool = False  # Known only from PEX, so the peer or its addresses may be fake.
    named_by: str = ""  # The user whose peer reported this unverified peer.


class PeerLeft(Struct, frozen=True, gc=False):
    """The trackers no longer list a peer."""

    peer_id: str


class Connected(Struct, frozen=True, gc=False):
    """An incoming or outgoing connection is open, and the peer has sent its bitfield."""

    peer_id: str
    have: PieceSet
    addresses: tuple[str, ...] = ()  # As advertised by the peer itself.


class Disconnected(Struct, frozen=True, gc=False):
    """A connection closed, or could not be opened after `Connect`."""

    peer_id: str
    reached: bool = True  # False if no connection could be established.
    leaving: bool = False  # The peer left the swarm gracefully, so it is neither blamed nor retried.


class Have(Struct, frozen=True, gc=False):
    """A connected peer announced new pieces."""

    peer_id: str
    pieces: PieceSet


class PieceStarted(Struct, frozen=True, gc=False):
    """The first bytes of a response arrived. `index` is the piece that the peer is sending."""

    request: int
    index: int


class BytesArrived(Struct, frozen=True, gc=False):
    """More bytes of a piece arrived. Report this about every 100 ms."""

    request: int
    count: int


class PieceArrived(Struct, frozen=True, gc=False):
    """A piece arrived completely. The driver checks its hash now."""

    request: int


class PieceVerified(Struct, frozen=True, gc=False):
    """All chunks of the piece have the right hash, and are written."""

    request: int
    index: int


class PieceCorrupt(Struct, frozen=True, gc=False):
    """A chunk of the piece failed verification. Senders verify what they send, so an honest peer never causes
    this.
    """

    request: int


class PieceFailed(Struct, frozen=True, gc=False):
    """A request ended without a piece."""

    request: int
    failure: Failure
    retry_after_seconds: float = 0.0


class BudgetChanged(Struct, frozen=True, gc=False):
    """The download's limits changed. The scheduler needs the rate to tell our own throttling from a stalled
    peer.
    """

    pieces: int  # The maximum number of pieces in memory, whether requested or being verified.
    bytes_per_second: float = 0.0  # The local download limit. 0 means unlimited.


class Wanted(Struct, frozen=True, gc=False):
    """Streaming readers need exactly these pieces, in this order. A piece may be needed again for other
    chunks.
    """

    pieces: tuple[int, ...]


class TrackersUnreachable(Struct, frozen=True, gc=False):
    """No tracker is reachable."""


class TrackersReachable(Struct, frozen=True, gc=False):
    """A tracker is reachable again."""


class TokenExpired(Struct, frozen=True, gc=False):
    """The token expired and could not be renewed. No piece can be requested."""


class TokenRenewed(Struct, frozen=True, gc=False):
    """There is a new valid token."""


Event: TypeAlias = (
    PeerJoined
    | PeerLeft
    | Connected
    | Disconnected
    | Have
    | PieceStarted
    | BytesArrived
    | PieceArrived
    | PieceVerified
    | PieceCorrupt
    | PieceFailed
    | BudgetChanged
    | Wanted
    | TrackersUnreachable
    | TrackersReachable
    | TokenExpired
    | TokenRenewed
)


# ---- Actions, from the scheduler to the driver ----


class Connect(Struct, frozen=True, gc=False):
    """Open a connection to a peer. The result is reported as `Connected` or `Disconnected`."""

    peer_id: str
    addresses: tuple[str, ...]


class DropPeer(Struct, frozen=True, gc=False):
    """Close the connection to a peer."""

    peer_id: str
    reason: str
    banned: bool = False  # It sent a corrupt piece, so this swarm neither accepts nor serves it.


class RequestPiece(Struct, frozen=True, gc=False):
    """Request a piece from a peer."""

    request: int
    peer_id: str
    index: int
    length_bytes: int


class RequestNext(Struct, frozen=True, gc=False):
    """Request a piece that the peer chooses from `want`."""

    request: int
    peer_id: str
    want: PieceSet


class CancelRequest(Struct, frozen=True, gc=False):
    """End a request, and free its buffer."""

    request: int


class PushHave(Struct, frozen=True, gc=False):
    """Announce new pieces to every connected peer."""

    pieces: PieceSet


class ReportPeer(Struct, frozen=True, gc=False):
    """Report a peer to the trackers as soon as a tracker is reachable."""

    peer_id: str
    fault: Fault


class FindPeers(Struct, frozen=True, gc=False):
    """Ask the trackers for the swarm's peers. The results arrive as `PeerJoined`."""


class Done(Struct, frozen=True, gc=False):
    """Every piece is verified. The scheduler emits this action once."""


Action: TypeAlias = (
    Connect | DropPeer | RequestPiece | RequestNext | CancelRequest | PushHave | ReportPeer | FindPeers | Done
)
