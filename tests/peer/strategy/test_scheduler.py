"""Tests of the download scheduler: each rule in isolation, and invariants under arbitrary event orders."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peer.bitfield import full_mask, mask_indices
from peer.strategy import events as ev
from peer.strategy.events import Misbehavior, RequestFailure, WaitReason
from peer.strategy.peer_list import CONNECTIONS_MAX, LARGE_SWARM_PEERS, UNVERIFIED_PEERS_MAX
from peer.strategy.scheduler import PieceScheduler

PIECE = 1 << 18
PEERS = ["a", "b", "c", "d"]


def scheduler(pieces: int = 16, have: int = 0, budget: int = 32) -> PieceScheduler:
    return PieceScheduler(
        peer_id="me",
        pieces=pieces,
        piece_bytes=PIECE,
        size_bytes=pieces * PIECE - 7 if pieces else 0,
        have=have,
        budget_pieces=budget,
        rng=random.Random(7),
    )


def of(kind: type, actions: list[ev.Action]) -> list:
    return [action for action in actions if isinstance(action, kind)]


def deliver(download: PieceScheduler, request: int, index: int, now: float) -> None:
    download.feed(ev.PieceStarted(request, index), now)
    download.feed(ev.PieceArrived(request), now)
    download.feed(ev.PieceVerified(request, index), now)


def check_invariants(download: PieceScheduler, open_requests: dict[int, ev.Action]) -> None:
    """Check the scheduler's incremental counters against a recount of the requests, pieces and connections."""
    picker = download.picker
    asked = 0
    for request in download.requests:
        assert request.number in open_requests
        if request.index is not None:
            asked |= 1 << request.index
    assert len(download.requests) == len(open_requests)
    assert picker.have & picker.free == 0
    assert picker.free & asked == 0
    assert picker.have | picker.free | asked == full_mask(picker.pieces), "a piece was lost"
    for source in download.peers.sources.values():
        assert source.in_flight == sum(1 for r in source.requests.values() if r.stage.value != "checking")
        assert source.in_flight_bytes >= 0
    connected = [source for source in download.peers.sources.values() if source.is_connected]
    for index in range(picker.pieces):
        assert picker.copies(index) == sum(source.have >> index & 1 for source in connected)
    assert download.peers.connection_count == len(connected)


@settings(max_examples=60, deadline=None)
@given(
    pieces=st.integers(0, 24),
    budget=st.integers(1, 8),
    steps=st.lists(st.tuples(st.integers(0, 24), st.integers(0, 1 << 24), st.integers(0, 300)), max_size=80),
)
def test_after_any_events_no_piece_is_lost_or_counted_twice_and_the_download_completes(
    pieces: int, budget: int, steps: list[tuple[int, int, int]]
) -> None:
    download = scheduler(pieces, budget=budget)
    everything = full_mask(pieces)
    open_requests: dict[int, ev.Action] = {}
    closed: list[int] = [99]
    banned: set[str] = set()
    now = 0.0
    done = pieces == 0

    def act() -> None:
        nonlocal done
        for action in download.actions(now):
            match action:
                case ev.RequestPiece():
                    assert not download.picker.have >> action.index & 1
                    length_bytes = download.requests.piece_length(action.index)
                    assert length_bytes == (PIECE if action.index < pieces - 1 else PIECE - 7)
                    assert action.peer_id not in banned
                    open_requests[action.request] = action
                case ev.RequestNext():
                    assert action.want and not action.want & download.picker.have
                    assert action.peer_id not in banned
                    open_requests[action.request] = action
                case ev.CancelRequest():
                    closed.append(action.request)
                    del open_requests[action.request]
                case ev.DropPeer():
                    if action.banned:
                        banned.add(action.peer_id)
                case ev.Done():
                    done = True
        assert download.wake_at is None or download.wake_at >= now
        check_invariants(download, open_requests)

    for what, value, tenths in steps:
        now += tenths / 100
        peer = PEERS[value % len(PEERS)]
        mask = (value * 2654435761 ^ value >> 3) & everything
        number = list(open_requests)[value % len(open_requests)] if open_requests else closed[-1]
        request = open_requests.get(number)
        if isinstance(request, ev.RequestPiece):
            index = request.index
        else:
            wanted = (
                mask_indices(request.want) if isinstance(request, ev.RequestNext) else list(range(pieces))
            )
            index = wanted[value % len(wanted)] if wanted else 0
        known = download.requests.get(number)
        if known is not None and known.index is not None:
            index = known.index
        match what:
            case 0 | 1:
                download.feed(ev.Connected(peer, everything if value & 64 else mask), now)
            case 2:
                download.feed(ev.Disconnected(peer, bool(value & 64), bool(value & 128)), now)
            case 3:
                download.feed(ev.Have(peer, mask), now)
            case 4:
                download.feed(ev.PeerJoined(peer, ("x",), bool(value & 64), bool(value & 128)), now)
            case 5:
                download.feed(ev.PeerLeft(peer), now)
            case 6 | 7 | 8 | 9 | 10 if pieces and (known is None or known.index is not None or request):
                if known is not None and known.index is None:
                    download.feed(ev.PieceStarted(number, index), now)
                if known is None or download.requests.get(number) is not None:
                    open_requests.pop(number, None)
                    closed.append(number)
                    download.feed(ev.PieceVerified(number, index), now)
            case 11:
                open_requests.pop(number, None)
                closed.append(number)
                failure = list(RequestFailure)[value % len(RequestFailure)]
                download.feed(ev.PieceFailed(number, failure, (value % 50) / 10), now)
            case 12:
                download.feed(ev.PieceCorrupt(number), now)
            case 13 if known is not None and known.index is not None:
                download.feed(ev.PieceArrived(number), now)
            case 14:
                download.feed(ev.BytesArrived(number, value % (2 * PIECE)), now)
            case 15:
                download.feed(ev.PieceStarted(number, index), now)
            case 18:
                download.feed(ev.BudgetChanged(1 + value % 9, float(value % 3) * 100_000), now)
            case 20:
                download.feed(ev.TokenExpired() if value & 1 else ev.TokenRenewed(), now)
            case 21:
                download.feed(ev.TrackersUnreachable() if value & 1 else ev.TrackersReachable(), now)
            case 22:
                download.feed(ev.NetworkChanged() if value & 1 else ev.PeerMoved(peer, ("moved",)), now)
            case 23 if pieces:
                download.feed(ev.PieceStarted(number, value % pieces), now)
            case _:
                pass
        act()

    # From any state, one honest seeder completes the download.
    download.feed(ev.TokenRenewed(), now)
    download.feed(ev.Connected("honest", everything), now)
    for _ in range(40 * (pieces + 4)):
        act()
        if download.picker.is_complete:
            break
        for number, action in list(open_requests.items()):
            known = download.requests.get(number)
            if known is not None and known.stage.value == "checking" and known.index is not None:
                del open_requests[number]
                download.feed(ev.PieceVerified(number, known.index), now)
                act()
                continue
            if action.peer_id != "honest" or number not in open_requests:
                continue
            index = action.index if isinstance(action, ev.RequestPiece) else mask_indices(action.want)[0]
            download.feed(ev.PieceStarted(number, index), now)
            if download.requests.get(number) is not None:
                del open_requests[number]
                download.feed(ev.PieceVerified(number, index), now)
            act()
        now = max(now + 0.5, download.wake_at or 0.0)
    act()
    assert download.picker.is_complete and done
    assert download.picker.have == everything
    assert "honest" not in download.peers.banned


def test_a_new_peer_gets_one_request_first_and_more_after_its_first_piece() -> None:
    download = scheduler()
    download.feed(ev.Connected("a", full_mask(16)), 0.0)
    asked = of(ev.RequestPiece, download.actions(0.0))
    assert len(asked) == 1
    download.feed(ev.PieceStarted(asked[0].request, asked[0].index), 0.001)
    deliver(download, asked[0].request, asked[0].index, 0.1)
    assert len(of(ev.RequestPiece, download.actions(0.1))) == 2


def test_the_rarest_piece_is_requested_first() -> None:
    download = scheduler(8)
    download.feed(ev.Connected("a", 0b11111111), 0.0)
    download.feed(ev.Connected("b", 0b11110111), 0.0)
    download.feed(ev.Connected("c", 0b11110111), 0.0)
    asked = {action.peer_id: action for action in download.actions(0.0)}
    assert isinstance(asked["a"], ev.RequestNext) or asked["a"].index == 3


def test_a_seeder_chooses_pieces_only_while_other_peers_download() -> None:
    alone = scheduler()
    alone.feed(ev.Connected("a", full_mask(16)), 0.0)
    assert of(ev.RequestPiece, alone.actions(0.0))
    crowded = scheduler()
    crowded.feed(ev.PeerJoined("b", ("x",), False), 0.0)
    crowded.feed(ev.Connected("a", full_mask(16)), 0.0)
    (ask,) = of(ev.RequestNext, crowded.actions(0.0))
    crowded.feed(ev.PieceFailed(ask.request, RequestFailure.NOTHING_TO_CHOOSE), 0.1)
    assert of(ev.RequestPiece, crowded.actions(0.1)), "after 204, pieces are requested by index"


def test_peer_that_sends_a_corrupt_piece_is_banned_and_the_piece_is_reassigned() -> None:
    download = scheduler(1)
    download.feed(ev.Connected("a", 1), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.Connected("b", 1), 0.1)
    download.feed(ev.PieceArrived(asked.request), 0.1)
    download.feed(ev.PieceCorrupt(asked.request), 0.1)
    actions = download.actions(0.1)
    assert [(drop.peer_id, drop.banned) for drop in of(ev.DropPeer, actions)] == [("a", True)]
    assert of(ev.ReportPeer, actions) == [ev.ReportPeer("a", Misbehavior.BAD_PIECE)]
    assert [request.peer_id for request in of(ev.RequestPiece, actions)] == ["b"]
    download.feed(ev.Connected("a", 1), 0.2)
    assert [drop.peer_id for drop in of(ev.DropPeer, download.actions(0.2))] == ["a"]


def test_a_peer_that_has_only_a_part_of_a_piece_is_asked_for_others() -> None:
    download = scheduler(3)
    download.feed(ev.Connected("a", full_mask(3)), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.PieceArrived(asked.request), 0.1)
    download.feed(ev.PieceFailed(asked.request, RequestFailure.CHUNKS_MISSING), 0.1)
    actions = download.actions(0.1)
    assert not of(ev.DropPeer, actions) and not of(ev.ReportPeer, actions)
    others = of(ev.RequestPiece, actions)
    assert others and asked.index not in {other.index for other in others}


def test_a_peer_with_only_parts_is_asked_once_for_each_piece_and_another_for_the_rest() -> None:
    download = scheduler(40)
    download.feed(ev.Connected("a", full_mask(40)), 0.0)
    indices = []
    for step in range(50):
        actions = download.actions(step / 10)
        assert not of(ev.DropPeer, actions) and not of(ev.ReportPeer, actions)
        for asked in of(ev.RequestPiece, actions):
            download.feed(ev.PieceFailed(asked.request, RequestFailure.CHUNKS_MISSING), step / 10)
            indices.append(asked.index)
    assert sorted(indices) == list(range(40))
    assert download.wait_reason is WaitReason.PIECES_MISSING
    download.feed(ev.Connected("b", full_mask(40)), 5.0)
    assert {asked.peer_id for asked in of(ev.RequestNext, download.actions(5.0))} == {"b"}


def test_a_busy_peer_gets_no_request_while_others_do() -> None:
    download = scheduler(1)
    download.feed(ev.Connected("a", 1), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.PieceFailed(asked.request, RequestFailure.BUSY, 2.0), 0.0)
    actions = download.actions(0.0)
    assert not of(ev.RequestPiece, actions)
    assert download.wait_reason is WaitReason.BUSY
    download.feed(ev.Connected("b", 1), 0.5)
    actions = download.actions(0.5)
    assert [request.peer_id for request in of(ev.RequestPiece, actions)] == ["b"]
    assert download.wait_reason is None


def test_busy_peer_is_retried_after_its_retry_after_time() -> None:
    download = scheduler(1)
    download.feed(ev.Connected("a", 1), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.PieceFailed(asked.request, RequestFailure.BUSY, 2.0), 0.0)
    now = 0.0
    for _ in range(20):
        if requests := of(ev.RequestPiece, download.actions(now)):
            break
        assert download.wake_at is not None
        now = download.wake_at
    assert requests and 2.0 <= now <= 2.6


def test_a_stalled_request_is_cancelled_and_another_peer_gets_it() -> None:
    download = scheduler(2)
    download.feed(ev.Connected("a", 0b01), 0.0)
    (first,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.PieceStarted(first.request, 0), 0.1)
    download.feed(ev.BytesArrived(first.request, 1000), 0.2)
    download.feed(ev.Connected("b", 0b00), 0.2)
    now, cancelled = 0.2, []
    while not cancelled and now < 30:
        now = max(now + 0.1, min(download.wake_at or now, now + 1))
        actions = download.actions(now)
        cancelled = of(ev.CancelRequest, actions)
    assert 3 <= now < 30
    download.feed(ev.Have("b", 0b01), now)
    assert [request.peer_id for request in of(ev.RequestPiece, download.actions(now))] == ["b"]


def test_in_the_endgame_a_piece_is_requested_twice_and_the_slower_request_is_cancelled() -> None:
    download = scheduler(3)
    download.feed(ev.Connected("slow", 0b111), 0.0)
    (probe,) = of(ev.RequestPiece, download.actions(0.0))
    deliver(download, probe.request, probe.index, 10.0)  # 26 KB/s
    held = of(ev.RequestPiece, download.actions(10.0))
    assert len(held) == 2
    download.feed(ev.Connected("fast", 0b111), 17.0)
    (help_asked,) = of(ev.RequestPiece, download.actions(17.0))
    assert help_asked.peer_id == "fast"
    deliver(download, help_asked.request, help_asked.index, 17.05)
    actions = download.actions(17.05)
    loser = next(request.request for request in held if request.index == help_asked.index)
    assert ev.CancelRequest(loser) in actions
    # A late event for an ended request is ignored.
    download.feed(ev.PieceVerified(loser, help_asked.index), 17.1)
    assert download.picker.missing == 1


def seconds_beside_trickling_peers(download: PieceScheduler, trickling_peers: int) -> float:
    """Return how long a download from one peer at 5 MB/s takes if other peers send one byte at a time."""
    everything = full_mask(download.picker.pieces)
    download.feed(ev.Connected("honest", everything), 0.0)
    for number in range(trickling_peers):
        download.feed(ev.Connected(f"trickling{number}", everything), 0.0)
    honest: dict[int, tuple[int, float]] = {}
    trickling: set[int] = set()
    for tick in range(1, 20 * 300):
        now = tick / 20
        for action in download.actions(now):
            match action:
                case ev.RequestPiece(peer_id="honest"):
                    honest[action.request] = action.index, now + 0.05
                case ev.RequestPiece():
                    trickling.add(action.request)
                    download.feed(ev.PieceStarted(action.request, action.index), now)
                case ev.CancelRequest():
                    honest.pop(action.request, None)
                    trickling.discard(action.request)
        if tick % 6 == 0:
            for request in trickling:
                download.feed(ev.BytesArrived(request, 1), now)
        for request, (index, at) in list(honest.items()):
            if at <= now:
                del honest[request]
                deliver(download, request, index, now)
        if download.picker.is_complete:
            return now
    return float("inf")


def test_a_peer_that_sends_single_bytes_does_not_delay_the_last_piece() -> None:
    assert seconds_beside_trickling_peers(scheduler(16), 1) < 4


def test_many_peers_that_send_single_bytes_do_not_use_up_the_memory_budget() -> None:
    assert seconds_beside_trickling_peers(scheduler(64, budget=4), 12) < 60


def test_a_request_is_cancelled_if_the_only_peer_sends_single_bytes() -> None:
    download = scheduler(1)
    download.feed(ev.Connected("a", 1), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.PieceStarted(asked.request, 0), 0.0)
    now = 0.0
    while not (cancelled := of(ev.CancelRequest, download.actions(now))) and now < 60:
        now += 0.5
        download.feed(ev.BytesArrived(asked.request, 1), now)
    assert cancelled == [ev.CancelRequest(asked.request)]


def test_a_request_to_a_slow_but_steady_peer_is_not_cancelled() -> None:
    download = scheduler(1)
    download.feed(ev.Connected("a", 1), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.PieceStarted(asked.request, 0), 0.0)
    for second in range(1, 100):
        download.feed(ev.BytesArrived(asked.request, 2000), second)
        assert not of(ev.CancelRequest, download.actions(second))


def test_under_a_low_download_limit_one_piece_is_requested_at_a_time() -> None:
    download = scheduler(1)
    download.feed(ev.BudgetChanged(32, 8000.0), 0.0)
    for peer in ("a", "b"):
        download.feed(ev.Connected(peer, 1), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.PieceStarted(asked.request, 0), 0.0)
    for second in range(1, PIECE // 8000):
        download.feed(ev.BytesArrived(asked.request, 8000), second)
        assert all(isinstance(action, ev.FindPeers) for action in download.actions(second))
    several = scheduler(16)
    several.feed(ev.BudgetChanged(32, 8000.0), 0.0)
    for peer in PEERS:
        several.feed(ev.Connected(peer, full_mask(16)), 0.0)
    assert len(of(ev.RequestPiece, several.actions(0.0))) == 1, (
        "more requests would be too slow for their senders"
    )


def test_a_waiting_download_has_a_reason_and_continues_when_the_reason_ends() -> None:
    download = scheduler(1)
    for now, event, reason in (
        (0.0, ev.TrackersReachable(), WaitReason.NO_PEERS),
        (1.0, ev.TrackersUnreachable(), WaitReason.NO_PEERS_NO_TRACKER),
        (2.0, ev.Connected("a", 0), WaitReason.PIECES_MISSING),
        (3.0, ev.TokenExpired(), WaitReason.TOKEN_EXPIRED),
    ):
        download.feed(event, now)
        download.actions(now)
        assert download.wait_reason is reason
    download.feed(ev.Have("a", 1), 3.0)
    download.feed(ev.TokenRenewed(), 4.0)
    assert of(ev.RequestPiece, download.actions(4.0))
    assert download.wait_reason is None


def test_unreachable_peer_is_not_reported_in_a_large_swarm() -> None:
    download = scheduler()
    for number in range(LARGE_SWARM_PEERS):
        download.feed(ev.PeerJoined(f"peer{number}", ("x",), complete=not number), 0.0)
    for now in range(0, 300, 60):
        actions = download.actions(now)
        assert of(ev.Connect, actions)
        assert not of(ev.ReportPeer, actions)
        for attempt in of(ev.Connect, actions):
            download.feed(ev.Disconnected(attempt.peer_id, reached=False), now)


def test_unreachable_peer_is_retried_with_backoff_and_reported_once() -> None:
    download = scheduler(1)
    download.feed(ev.PeerJoined("a", ("x",)), 0.0)
    now, tries, reports = 0.0, [], []
    while now < 300:
        for action in download.actions(now):
            if isinstance(action, ev.Connect):
                tries.append(now)
                download.feed(ev.Disconnected("a", reached=False), now)
            elif isinstance(action, ev.ReportPeer):
                reports.append(action)
        assert download.wake_at is not None
        now = max(download.wake_at, now + 0.01)
    assert 8 <= len(tries) <= 40
    assert tries[-1] - tries[-2] > 10
    assert reports == [ev.ReportPeer("a", Misbehavior.UNREACHABLE)]


def test_fake_pex_peers_use_bounded_memory_and_do_not_hide_real_peers() -> None:
    download = scheduler(1)
    for number in range(3 * UNVERIFIED_PEERS_MAX):
        download.feed(ev.PeerJoined(f"invented{number}", ("x",), True, unverified=True), 0.0)
    assert len(download.peers.sources) == UNVERIFIED_PEERS_MAX
    for number in range(2):
        download.feed(ev.PeerJoined(f"real{number}", ("x",), True), 0.0)
    download.feed(ev.Connected("real2", 0), 0.0)
    assert len(download.peers.sources) == UNVERIFIED_PEERS_MAX + 3
    tried = [connect.peer_id for connect in of(ev.Connect, download.actions(0.0))]
    assert sorted(tried[:2]) == ["real0", "real1"] and len(tried) > 2
    now = 0.0
    while now < 30:
        for action in download.actions(now):
            assert not isinstance(action, ev.ReportPeer), "the trackers do not know invented peers"
            if isinstance(action, ev.Connect) and action.peer_id.startswith("invented"):
                download.feed(ev.Disconnected(action.peer_id, reached=False), now)
        assert download.wake_at is not None
        now = max(download.wake_at, now + 0.1)


def test_a_fake_pex_peer_that_is_evicted_while_it_is_dialed_stays_unverified() -> None:
    download = scheduler(1)
    for number in range(3):
        dialed = ev.PeerJoined(f"dialed{number}", ("x",), True, unverified=True)
        download.feed(dialed, 0.0)
        assert dialed.peer_id in [connect.peer_id for connect in of(ev.Connect, download.actions(0.0))]
        for filler in range(UNVERIFIED_PEERS_MAX):
            download.feed(ev.PeerJoined(f"filler{number}-{filler}", (), True, unverified=True), 0.0)
        download.feed(dialed, 0.0)
        download.feed(ev.Disconnected(dialed.peer_id, reached=False), 0.0)
    assert len(download.peers.sources) == UNVERIFIED_PEERS_MAX


def test_fake_pex_peers_of_one_user_do_not_evict_those_of_other_users() -> None:
    download = scheduler(1)
    download.feed(ev.PeerJoined("early", ("x",), True, unverified=True, named_by="ana"), 0.0)
    for number in range(2 * UNVERIFIED_PEERS_MAX):
        download.feed(ev.PeerJoined(f"invented{number}", ("x",), True, unverified=True, named_by="mal"), 0.0)
    download.feed(ev.PeerJoined("late", ("x",), True, unverified=True, named_by="ben"), 0.0)
    assert {"early", "late"} <= download.peers.sources.keys()
    assert len(download.peers.sources) == UNVERIFIED_PEERS_MAX


def test_peer_listed_by_a_tracker_is_not_unverified() -> None:
    download = scheduler(1)
    for _ in range(2):
        for number in range(UNVERIFIED_PEERS_MAX):
            download.feed(ev.PeerJoined(f"a{number}", ("x",), True, unverified=True), 0.0)
            download.feed(ev.PeerJoined(f"a{number}", ("x",), True), 0.0)
    download.feed(ev.PeerJoined("b", ("x",), True, unverified=True), 0.0)
    assert download.peer_addresses("b")


def test_pex_never_overrides_a_verified_address() -> None:
    download = scheduler()
    download.feed(ev.PeerJoined("ana", ("real",), True), 0.0)
    download.feed(ev.PeerJoined("ana", ("invented",), False, unverified=True), 0.0)
    assert download.peer_addresses("ana") == ("real", "invented")
    assert of(ev.Connect, download.actions(10.0)) == [ev.Connect("ana", ("real", "invented"))]
    download.feed(ev.Connected("ana", 0, ("moved",)), 10.0)
    download.feed(ev.PeerJoined("ana", ("invented again",), False, unverified=True), 10.0)
    assert download.peer_addresses("ana") == ("moved", "invented again")


def test_pex_only_peer_uses_its_latest_reported_address() -> None:
    download = scheduler()
    download.feed(ev.PeerJoined("ana", ("invented",), True, unverified=True), 0.0)
    download.feed(ev.PeerJoined("ana", ("real",), True, unverified=True), 0.0)
    assert download.peer_addresses("ana") == ("real",)


def test_no_connection_is_opened_for_the_last_seconds_of_a_download_unless_it_stalls() -> None:
    download = scheduler(16)
    download.feed(ev.Connected("a", full_mask(16)), 0.0)
    request = of(ev.RequestPiece, download.actions(0.0))[0]
    for tenth in range(1, 5):  # 250 KB in 0.1 seconds: the download ends in less than two seconds
        download.feed(ev.PieceStarted(request.request, request.index), tenth / 10)
        download.feed(ev.BytesArrived(request.request, PIECE - 1), tenth / 10)
        deliver(download, request.request, request.index, tenth / 10)
        request = of(ev.RequestPiece, download.actions(tenth / 10))[0]
    download.feed(ev.PeerJoined("b", ("x",), True), 0.45)
    assert not of(ev.Connect, download.actions(0.45))
    assert download.wake_at is not None and download.wake_at <= 0.45 + 0.25, "it checks again"
    assert of(ev.Connect, download.actions(5.0)), "nothing has arrived since"


def test_open_requests_stay_within_the_memory_budget() -> None:
    download = scheduler(64, budget=4)
    for peer in PEERS:
        download.feed(ev.Connected(peer, full_mask(64)), 0.0)
    assert len(of(ev.RequestPiece, download.actions(0.0))) == 4
    assert len(download.requests) == 4


@pytest.mark.parametrize(
    "failure",
    [
        RequestFailure.REJECTED,
        RequestFailure.PIECE_MISSING,
        RequestFailure.DISCONNECTED,
        RequestFailure.MALFORMED,
    ],
)
def test_after_any_failure_another_peer_gets_the_request(failure: RequestFailure) -> None:
    download = scheduler(1)
    download.feed(ev.Connected("a", 1), 0.0)
    (asked,) = of(ev.RequestPiece, download.actions(0.0))
    download.feed(ev.Connected("b", 1), 0.0)
    download.feed(ev.PieceFailed(asked.request, failure), 0.1)
    actions = download.actions(0.1)
    assert [a.peer_id for a in actions if isinstance(a, ev.RequestPiece | ev.RequestNext)] == ["b"]


def test_the_late_rejections_of_a_full_pipeline_cause_only_one_pause() -> None:
    download = scheduler(256)
    download.feed(ev.Connected("a", full_mask(256)), 0.0)
    now, asked = 0.0, of(ev.RequestPiece, download.actions(0.0))
    while len(asked) < 8:
        now += 0.01
        for request in asked:
            download.feed(ev.BytesArrived(request.request, PIECE), now)
            deliver(download, request.request, request.index, now)
        asked = of(ev.RequestPiece, download.actions(now))
        assert asked
    download.feed(ev.TokenRenewed(), now)  # The open requests still have the revoked token.
    for request in asked:
        download.feed(ev.PieceFailed(request.request, RequestFailure.REJECTED), now)
    assert of(ev.RequestPiece, download.actions(now + 1.5))


def test_no_endgame_duplicate_is_requested_before_the_piece_is_overdue() -> None:
    download = scheduler(1)
    for peer in "ab":
        download.feed(ev.Connected(peer, 1), 0.0)
    assert [len(of(ev.RequestPiece, download.actions(now))) for now in (0.0, 0.5, 2.5)] == [1, 0, 1]


def test_connections_without_missing_pieces_are_replaced_only_after_a_while() -> None:
    download = scheduler()
    for peer in "abcdef":
        download.feed(ev.Connected(peer, 0), 0.0)
    download.feed(ev.PeerJoined("other", ("https://other:1",), False), 0.0)
    now = 0.0
    while not of(ev.DropPeer, download.actions(now)):
        assert download.wake_at is not None
        assert now < download.wake_at < 3.0
        now = download.wake_at
    assert now >= 1.0


def test_a_download_with_many_connections_opens_further_ones_one_at_a_time() -> None:
    download = scheduler(1000)
    for number in range(8):
        download.feed(ev.Connected(f"connected{number}", full_mask(1000)), 0.0)
        download.feed(ev.PeerJoined(f"further{number}", ("https://further:1",), True), 0.0)
    assert [len(of(ev.Connect, download.actions(now))) for now in (0.0, 0.1, 0.3, 0.6)] == [1, 0, 1, 1]


@pytest.mark.parametrize("connections", [CONNECTIONS_MAX, pytest.param(256, marks=pytest.mark.long)])
@pytest.mark.parametrize("is_silent", [False, True])
def test_idle_seeders_cannot_block_a_download(is_silent: bool, connections: int) -> None:
    """The seeders occupy all connections, and either respond with "busy" or never respond."""
    download = scheduler()
    for number in range(connections):
        download.feed(ev.Connected(f"idle{number}", full_mask(16), ("idle:1",)), 0.0)
    seen: list[ev.Action] = []
    for tenths in range(1200):
        seen += (actions := download.actions(now := tenths / 10))
        for action in actions:
            if isinstance(action, ev.FindPeers):
                download.feed(ev.PeerJoined("true", ("true:1",), True), now)
            elif isinstance(action, ev.RequestPiece | ev.RequestNext) and not is_silent:
                download.feed(ev.PieceFailed(action.request, RequestFailure.BUSY, 1.0), now)
    assert [action.peer_id for action in of(ev.Connect, seen)] == ["true"]


def test_download_opens_fewer_connections_until_it_has_its_first_pieces() -> None:
    """When every newcomer opened six connections, some of the last arrivals got only one."""
    download = scheduler(1000)
    download.feed(ev.Connected("seeder", full_mask(1000)), 0.0)
    requests = of(ev.RequestPiece, download.actions(0.0))
    for number in range(20):
        download.feed(ev.PeerJoined(f"leecher{number}", ("https://leecher:1",), False), 0.0)
    opened = [len(of(ev.Connect, download.actions(0.0)))]
    for now in (0.1, 0.2, 0.3, 0.4, 0.5):
        request = requests.pop()
        deliver(download, request.request, getattr(request, "index", round(10 * now) + 500), now)
        actions = download.actions(now)
        requests += of(ev.RequestNext, actions)
        opened.append(len(of(ev.Connect, actions)))
    assert opened == [4, 0, 0, 0, 4, 0]


@pytest.mark.parametrize("event", [ev.NetworkChanged(), ev.PeerMoved("a", ("new",))])
def test_a_move_repeats_the_open_requests_without_blaming_the_peer(event: ev.Event) -> None:
    download = scheduler()
    download.feed(ev.Connected("a", full_mask(16), ("old",)), 0.0)
    download.actions(0.0)
    lost = {request.number for request in download.requests}
    assert lost
    download.feed(event, 1.0)
    for number in lost:  # The connections are aborted too.
        download.feed(ev.PieceFailed(number, RequestFailure.DISCONNECTED), 1.0)
    actions = download.actions(1.0)
    assert {action.request for action in of(ev.CancelRequest, actions)} == lost
    assert len(download.requests) == len(lost)
    assert not of(ev.ReportPeer, actions)


@pytest.mark.parametrize(
    ("event", "address"), [(ev.NetworkChanged(), "old"), (ev.PeerMoved("a", ("new",)), "new")]
)
def test_a_move_ends_the_connection_backoff(event: ev.Event, address: str) -> None:
    download = scheduler()
    download.feed(ev.PeerJoined("a", ("old",), complete=True), 0.0)
    for now in range(0, 600, 60):
        assert of(ev.Connect, download.actions(now))
        download.feed(ev.Disconnected("a"), now)
    assert not of(ev.Connect, download.actions(now + 1))
    download.feed(event, now + 1)
    assert of(ev.Connect, download.actions(now + 1)) == [ev.Connect("a", (address,))]


@pytest.mark.parametrize(
    ("other_seconds", "ends_at", "least", "most"),
    [(0.01, None, 4, 10), (0.1, None, 170, 230), (0.01, 1.0, 280, 310)],
    ids=["a fast seeder", "an equal seeder", "a fast seeder that stops"],
)
def test_the_publisher_is_spared_only_while_others_are_much_faster(
    other_seconds: float, ends_at: float | None, least: int, most: int
) -> None:
    download, seconds_per_piece = scheduler(400), {"publisher": 0.1, "other": other_seconds}
    download.spare(lambda peer_id: peer_id == "publisher")
    for peer_id in seconds_per_piece:
        download.feed(ev.Connected(peer_id, full_mask(400)), 0.0)
    due: dict[int, tuple[float, ev.RequestPiece]] = {}
    busy_until = dict.fromkeys(seconds_per_piece, 0.0)
    for tick in range(20_000):
        now = tick * 0.005
        for action in of(ev.RequestPiece, download.actions(now)):
            busy_until[action.peer_id] = (
                max(now, busy_until[action.peer_id]) + seconds_per_piece[action.peer_id]
            )
            if action.peer_id == "publisher" or ends_at is None or now < ends_at:
                due[action.request] = busy_until[action.peer_id], action
        for request in [request for request, (at, _) in due.items() if at <= now]:
            deliver(download, request, due.pop(request)[1].index, now)
    assert download.picker.is_complete
    assert least <= download.peers["publisher"].received_bytes // PIECE <= most


@pytest.mark.parametrize("failure", [RequestFailure.TRUNCATED, RequestFailure.CHUNKS_MISSING])
def test_a_seeder_that_pads_its_responses_does_not_displace_the_publisher(failure: RequestFailure) -> None:
    download = scheduler(400)
    download.spare(lambda peer_id: peer_id == "publisher")
    for peer_id in ("publisher", "hostile"):
        download.feed(ev.Connected(peer_id, full_mask(400)), 0.0)
    waiting: list[ev.RequestPiece] = []
    for tick in range(1, 5000):
        now = tick * 0.01
        if tick % 10 == 0 and waiting:
            action = waiting.pop(0)
            deliver(download, action.request, action.index, now)
        for action in of(ev.RequestPiece, download.actions(now)):
            if action.peer_id == "publisher":
                waiting.append(action)
            elif not download.peers["hostile"].received_bytes:
                deliver(download, action.request, action.index, now + 0.001)
            else:
                download.feed(ev.PieceArrived(action.request), now + 0.001)
                download.feed(ev.PieceFailed(action.request, failure), now + 0.001)
                download.feed(ev.Have("hostile", full_mask(400)), now + 0.001)
    assert download.peers["publisher"].received_bytes > 390 * PIECE
