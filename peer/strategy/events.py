"""The events and actions of a download: what its driver reports to the scheduler, and what the scheduler asks for.

The driver (`peer/download/driver.py`) has the sockets, the disk and the clock. It uses the scheduler like this:

    scheduler.feed(event, now)    for each event; True means that `actions` should be called soon
    scheduler.actions(now)        once after several events; the driver performs the returned actions in their order
    scheduler.wake_at             the driver calls `actions` at this time even if nothing happened; None: no need

`now` is the time of any monotonic clock in seconds.

The scheduler gives each request a number. A request ends with exactly one of `PieceVerified`, `PieceWrong`,
`PieceFailed` (events) or `CancelRequest` (action). The scheduler ignores events of requests that have ended. A request
goes through these actions and events:

    RequestPiece -> [PieceStarted] -> BytesArrived* -> PieceArrived -> PieceVerified | PieceWrong
    RequestNext  ->  PieceStarted  -> BytesArrived* -> PieceArrived -> PieceVerified | PieceWrong
                 ->  PieceFailed(NOTHING_TO_CHOOSE)

`PieceFailed` may come at any point. Sets of pieces are bit masks: bit i stands for piece i (`peer/bitfield.py`).
"""

from __future__ import annotations

from enum import Enum
from typing import TypeAlias

from msgspec import Struct

from peer.bitfield import PieceSet


class Failure(Enum):
    """Why a request brought no piece."""

    BUSY = "the peer is busy"  # 429; `retry_after_seconds` says when to try again
    NOTHING_TO_CHOOSE = "every wanted piece already has a copy elsewhere"  # 204 to `RequestNext`
    REFUSED = "the peer refused the token"  # 401, 403
    NOT_HELD = "the peer does not have the piece"  # 404
    PART_HELD = "the peer has only a part of the piece"  # the rest must come from another one
    STALLED = "the peer stopped sending"
    DISCONNECTED = "the connection failed"
    MALFORMED = "the answer does not follow the protocol"
    LOCAL = "this peer has no memory or disk space"  # not a fault of the other peer


class Fault(Enum):
    """What a peer did wrong, as reported to the trackers. The values are part of the trackers' API."""

    BAD_PIECE = "bad_piece"
    UNREACHABLE = "unreachable"
    STALLED = "stalled"


class WaitReason(Enum):
    """Why a download waits. The values are shown to people."""

    NO_PEERS = "no peer of this file can be reached"
    NO_PEERS_NO_TRACKER = "no peer of this file can be reached, and no tracker answers; trying again"
    PIECES_MISSING = "the peers that can be reached do not have the missing pieces"
    BUSY = "all peers are busy"
    REFUSED = "the peers refuse this peer's token"
    TOKEN_EXPIRED = "the token has expired and no tracker can renew it; goes on when one returns"  # noqa: S105


# ---- events: what the driver reports -------------------------------------------------------------------------------


class PeerJoined(Struct, frozen=True, gc=False):
    """A tracker or another peer named a peer of the swarm. The event may be repeated, for example with new addresses."""

    peer_id: str
    addresses: tuple[str, ...]
    complete: bool = False  # whether it is a seeder; a later connection tells this more reliably
    unverified: bool = False  # only another peer named it: it may not exist, or have other addresses
    named_by: str = ""  # the user whose peer named an unverified peer


class PeerLeft(Struct, frozen=True, gc=False):
    """The trackers no longer list a peer."""

    peer_id: str


class Connected(Struct, frozen=True, gc=False):
    """A connection to a peer is open, whichever side opened it, and the peer said which pieces it has."""

    peer_id: str
    have: PieceSet
    addresses: tuple[str, ...] = ()  # as the peer itself named them


class Disconnected(Struct, frozen=True, gc=False):
    """A connection closed, or could not be opened after `Connect`."""

    peer_id: str
    reached: bool = True  # False: no connection to the peer could be made
    leaving: bool = False  # the peer said that it leaves the swarm: not a fault, and no reason to try again


class Have(Struct, frozen=True, gc=False):
    """A connected peer announced new pieces."""

    peer_id: str
    pieces: PieceSet


class PieceStarted(Struct, frozen=True, gc=False):
    """The first bytes of an answer arrived. `index` is the piece that the peer sends."""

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


class PieceWrong(Struct, frozen=True, gc=False):
    """A chunk of the piece has a wrong hash. No honest peer sends one."""

    request: int


class PieceFailed(Struct, frozen=True, gc=False):
    """A request ended without a piece."""

    request: int
    failure: Failure
    retry_after_seconds: float = 0.0


class BudgetChanged(Struct, frozen=True, gc=False):
    """The limits of this download changed. The scheduler needs the rate to tell a slow reader from a stalled peer."""

    pieces: int  # how many may be in memory at once, requested or being checked; at least 1
    bytes_per_second: float = 0.0  # our own download limit; 0: none


class Wanted(Struct, frozen=True, gc=False):
    """Readers want these pieces now, in this order, and no others. A piece may be wanted again, for other chunks."""

    pieces: tuple[int, ...]


class TrackersAway(Struct, frozen=True, gc=False):
    """No tracker answers."""


class TrackersBack(Struct, frozen=True, gc=False):
    """A tracker answers again."""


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
    | PieceWrong
    | PieceFailed
    | BudgetChanged
    | Wanted
    | TrackersAway
    | TrackersBack
    | TokenExpired
    | TokenRenewed
)


# ---- actions: what the scheduler asks for --------------------------------------------------------------------------


class Connect(Struct, frozen=True, gc=False):
    """Open a connection to a peer. The result is reported as `Connected` or `Disconnected`."""

    peer_id: str
    addresses: tuple[str, ...]


class DropPeer(Struct, frozen=True, gc=False):
    """Close the connection to a peer."""

    peer_id: str
    reason: str
    banned: bool = (
        False  # it sent a wrong piece: this swarm accepts no connection from it, and sends it nothing
    )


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
    """Report a peer to the trackers, as soon as one answers."""

    peer_id: str
    fault: Fault


class FindPeers(Struct, frozen=True, gc=False):
    """Ask the trackers for the peers of the swarm. The answers are reported as `PeerJoined`."""


class Done(Struct, frozen=True, gc=False):
    """Every piece is verified. The scheduler says this once."""


Action: TypeAlias = (
    Connect | DropPeer | RequestPiece | RequestNext | CancelRequest | PushHave | ReportPeer | FindPeers | Done
)
