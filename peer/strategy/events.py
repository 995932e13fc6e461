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
"""

from __future__ import annotations

from enum import Enum
from typing import dataclass_transform

from msgspec import Struct

from peer.bitfield import PieceSet


@dataclass_transform(frozen_default=True)
class _Message(Struct, frozen=True, gc=False):
    """Base of all events and actions. They form no reference cycles, so the garbage collector skips them."""


class RequestFailure(Enum):
    """Why a piece request failed. The comments give the corresponding HTTP status."""

    BUSY = "the peer is busy"  # 429; `retry_after_seconds` says when to try again
    NOTHING_TO_CHOOSE = "every wanted piece already has a copy elsewhere"  # 204 to `RequestNext`
    REJECTED = "the peer rejected the token"  # 401, 403
    PIECE_MISSING = "the peer does not have the piece"  # 404
    CHUNKS_MISSING = "the peer has only a part of the piece"  # The rest must come from another peer.
    TRUNCATED = "the peer reads slowly, and has sent a part of the piece"  # It can be asked for the rest.
    STALLED = "the peer stopped sending"
    DISCONNECTED = "the connection failed"
    MALFORMED = "the response does not follow the protocol"


class Misbehavior(Enum):
    """A peer's misbehavior, as reported to the trackers. The values are part of the tracker API."""

    BAD_PIECE = "bad_piece"
    UNREACHABLE = "unreachable"
    STALLED = "stalled"


class WaitReason(Enum):
    """Why a download is waiting. The values are shown to users."""

    NO_PEERS = "no peer of this file can be reached"
    NO_PEERS_NO_TRACKER = "no peer of this file can be reached, and no tracker answers; trying again"
    PIECES_MISSING = "no reachable device has the rest"
    BUSY = "all peers are busy or not responding"
    REJECTED = "the peers reject this peer's token"
    TOKEN_EXPIRED = "the token has expired and no tracker can renew it; resumes when one returns"  # noqa: S105


# ---- Events, from the driver to the scheduler ----


class PeerJoined(_Message):
    """A tracker or peer exchange (PEX) reported a peer. The event may repeat, for example with new addresses."""

    peer_id: str
    addresses: tuple[str, ...]
    complete: bool = False  # Whether it is a seeder. A later connection overrides this hint.
    unverified: bool = False  # Known only from PEX, so the peer or its addresses may be fake.
    named_by: str = ""  # The user whose peer reported this unverified peer.


class PeerLeft(_Message):
    """The trackers no longer list a peer."""

    peer_id: str


class Connected(_Message):
    """An incoming or outgoing connection is open, and the peer has sent its bitfield."""

    peer_id: str
    have: PieceSet
    addresses: tuple[str, ...] = ()  # As advertised by the peer itself.


class Disconnected(_Message):
    """A connection closed, or could not be opened after `Connect`."""

    peer_id: str
    reached: bool = True  # False if no connection could be established.
    leaving: bool = False  # The peer left the swarm gracefully, so it is neither blamed nor retried.


class Have(_Message):
    peer_id: str
    pieces: PieceSet


class PieceStarted(_Message):
    """The first bytes of a response arrived. `index` is the piece that the peer is sending."""

    request: int
    index: int


class BytesArrived(_Message):
    """More bytes of a piece arrived. Report this about every 100 ms."""

    request: int
    count: int


class PieceArrived(_Message):
    """A piece arrived completely. The driver checks its hash now."""

    request: int


class PieceVerified(_Message):
    """All chunks of the piece have the right hash, and are written."""

    request: int
    index: int


class PieceCorrupt(_Message):
    """A chunk of the piece failed verification.

    Senders verify what they send, so an honest peer never causes this.
    """

    request: int


class PieceFailed(_Message):
    request: int
    failure: RequestFailure
    retry_after_seconds: float = 0.0


class BudgetChanged(_Message):
    """The download's limits changed. The scheduler needs the rate to tell our own throttling from a stalled peer."""

    pieces: int  # The maximum number of pieces in memory, whether requested or being verified.
    bytes_per_second: float = 0.0  # The local download limit. 0 means unlimited.


class Wanted(_Message):
    """Streaming readers need exactly these pieces, in this order. A piece may be needed again for other chunks."""

    pieces: tuple[int, ...]


class NetworkChanged(_Message):
    """This device has slept or changed its network, so no open request is likely to get a response."""


class PeerMoved(_Message):
    """A peer has left the address at which it was known, so its open requests are unlikely to get a response."""

    peer_id: str
    addresses: tuple[str, ...]


class TrackersUnreachable(_Message):
    """No tracker is reachable."""


class TrackersReachable(_Message):
    """A tracker is reachable again."""


class TokenExpired(_Message):
    """The token expired and could not be renewed. No piece can be requested."""


class TokenRenewed(_Message):
    """There is a new valid token."""


type Event = (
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
    | NetworkChanged
    | PeerMoved
    | TrackersUnreachable
    | TrackersReachable
    | TokenExpired
    | TokenRenewed
)


# ---- Actions, from the scheduler to the driver ----


class Connect(_Message):
    """Open a connection to a peer. The result is reported as `Connected` or `Disconnected`."""

    peer_id: str
    addresses: tuple[str, ...]


class DropPeer(_Message):
    peer_id: str
    reason: str
    banned: bool = False  # It sent a corrupt piece, so this swarm neither accepts nor serves it.


class RequestPiece(_Message):
    request: int
    peer_id: str
    index: int


class RequestNext(_Message):
    """Request a piece that the peer chooses from `want`."""

    request: int
    peer_id: str
    want: PieceSet


class CancelRequest(_Message):
    """End a request, and free its buffer."""

    request: int


class PushHave(_Message):
    """Announce new pieces to every connected peer."""

    pieces: PieceSet


class ReportPeer(_Message):
    """Report a peer to the trackers as soon as a tracker is reachable."""

    peer_id: str
    fault: Misbehavior


class FindPeers(_Message):
    """Ask the trackers for the swarm's peers. The results arrive as `PeerJoined`."""


class Done(_Message):
    """Every piece is verified. The scheduler emits this action once."""


type Action = (
    Connect | DropPeer | RequestPiece | RequestNext | CancelRequest | PushHave | ReportPeer | FindPeers | Done
)
