"""Tests of whole swarms on a simulated network.

Several tests compare the download time with its theoretical lower bound (`Swarm.bound_seconds`).
`make campaign NAME=swarm` sets TRIMARAN_SWARM=long, which uses fleets of 500 and 3,000 peers, prints their results,
and runs more random seeds.
"""

from __future__ import annotations

import os
from functools import partial
from itertools import permutations

import pytest
from swarm_simulation import Swarm

from peer.bitfield import full_mask
from peer.strategy import head_start
from peer.strategy.events import Misbehavior, PeerJoined, WaitReason
from peer.strategy.peer_list import FIRST_LEECHER_CONNECTIONS_MAX, LEECHER_CONNECTIONS_ACCEPTED_MAX

MIB = 1 << 20
LONG = os.environ.get("TRIMARAN_SWARM") == "long"
SEEDS = range(5) if LONG else range(1)


def crowd(swarm: Swarm, leechers: int, up: float, **more: float) -> None:
    swarm.add_seeder("seeder", up=up)
    for number in range(leechers):
        swarm.add(f"leecher{number}", up=up, **more)


def sends_until_each_piece_was_sent(swarm: Swarm) -> int:
    """Return how many pieces the seeder sent until it had sent each of them once."""
    seen: set[int] = set()
    for count, index in enumerate(swarm.peers["seeder"].sent, 1):
        seen.add(index)
        if len(seen) == swarm.pieces:
            return count
    raise AssertionError("the seeder did not send every piece")


@pytest.mark.parametrize("seed", SEEDS)
def test_one_seeder_and_eight_leechers_come_close_to_the_shortest_possible_time(seed: int) -> None:
    swarm = Swarm(128 * MIB, seed=seed)
    crowd(swarm, 8, 20e6)
    bound = swarm.bound_seconds()
    assert swarm.run_until_done(60)
    assert swarm.finish_seconds() <= 1.15 * bound
    assert sends_until_each_piece_was_sent(swarm) <= 1.02 * swarm.pieces
    duplicates = sum(peer.download.duplicate_pieces for peer in swarm.peers.values())
    assert duplicates <= 0.01 * 8 * swarm.pieces


@pytest.mark.parametrize("seed", SEEDS)
def test_32_leechers_that_start_together(seed: int) -> None:
    swarm = Swarm(32 * MIB, seed=seed)
    crowd(swarm, 32, 5e6)
    bound = swarm.bound_seconds()
    assert swarm.run_until_done(60)
    assert swarm.finish_seconds() <= 1.4 * bound
    assert sends_until_each_piece_was_sent(swarm) <= 1.02 * swarm.pieces


@pytest.mark.parametrize("seed", SEEDS)
def test_leechers_that_arrive_one_after_the_other_do_not_all_connect_to_the_first_few(seed: int) -> None:
    """A newcomer knows only earlier peers. When all newcomers connected to the same few, downloads took twice as long."""
    swarm = Swarm(32 * MIB, seed=seed, listing_seconds=0.3)
    swarm.add_seeder("seeder", up=5e6)
    swarm.run(lambda: False, 1.0)
    for number in range(32):
        swarm.at(1.0 + 0.02 * number, lambda name=f"leecher{number}": swarm.add(name, up=5e6))
    assert not swarm.run(lambda: False, 4.0)
    connections = sorted(len(peer.connections) for peer in swarm.peers.values())
    opened_max = FIRST_LEECHER_CONNECTIONS_MAX + 1  # a peer may be opening these while it accepts the others
    assert connections[-2] <= LEECHER_CONNECTIONS_ACCEPTED_MAX + opened_max, "only the seeder may have more"
    assert swarm.run_until_done(60)
    assert swarm.finish_seconds() - 1.0 <= 1.45 * swarm.size_bytes / 5e6


@pytest.mark.parametrize("seed", SEEDS)
def test_a_download_from_unequal_seeders_reaches_the_sum_of_their_rates(seed: int) -> None:
    swarm = Swarm(256 * MIB, seed=seed)
    for rate in (2e6, 8e6, 32e6):
        swarm.add_seeder(f"seeder{rate}", up=rate)
    swarm.add("leecher", up=1e6)
    assert swarm.run_until_done(60)
    assert swarm.size_bytes / swarm.finish_seconds() >= 0.985 * 42e6
    assert all(peer.sent for peer in swarm.peers.values() if peer.name != "leecher")


def test_a_long_round_trip_does_not_slow_a_download_down() -> None:
    """With a round trip of 100 ms, one request at a time would use a quarter of a connection with 100 Mbit/s."""
    swarm = Swarm(64 * MIB)
    swarm.add_seeder("seeder", up=12.5e6, delay=0.025)
    swarm.add("leecher", up=12.5e6, delay=0.025)
    assert swarm.run_until_done(60)
    assert swarm.size_bytes / swarm.finish_seconds() >= 0.9 * 12.5e6


def test_equal_seeders_send_similar_amounts() -> None:
    swarm = Swarm(64 * MIB)
    one, two = (swarm.add_seeder(name, up=50e6) for name in ("one", "two"))
    swarm.add("leecher", up=50e6)
    assert swarm.run_until_done(60)
    assert min(one.sent_bytes, two.sent_bytes) >= 0.3 * swarm.size_bytes


def test_the_same_seed_gives_the_same_run() -> None:
    swarms = [Swarm(16 * MIB), Swarm(16 * MIB)]
    for swarm in swarms:
        crowd(swarm, 8, 5e6)
        assert swarm.run_until_done(60)
    first, second = ([peer.sent for peer in swarm.peers.values()] for swarm in swarms)
    assert first == second


@pytest.mark.parametrize("seed", range(5))
def test_two_seeders_send_different_pieces_first(seed: int) -> None:
    swarm = Swarm(64 * MIB, seed=seed)
    one, two = (swarm.add_seeder(name, up=10e6) for name in ("one", "two"))
    for number in range(8):
        swarm.add(f"leecher{number}", up=10e6)
    bound = swarm.bound_seconds()
    assert swarm.run_until_done(60)
    assert swarm.finish_seconds() <= 1.25 * bound
    first = swarm.pieces // 2
    assert len(set(one.sent[:first]) & set(two.sent[:first])) <= 0.15 * swarm.pieces


def test_when_a_seeder_becomes_slow_the_other_sends_more() -> None:
    swarm = Swarm(128 * MIB)
    slow = swarm.add_seeder("slow", up=10e6)
    swarm.add_seeder("other", up=10e6)
    swarm.add("leecher", up=1e6)
    swarm.at(4.0, setattr, slow, "up", 1e6)
    assert swarm.run_until_done(60)
    bound = 4.0 + (swarm.size_bytes - 4.0 * 20e6) / 11e6
    assert swarm.finish_seconds() <= 1.05 * bound


def test_a_new_seeder_is_used_within_a_second() -> None:
    swarm = Swarm(64 * MIB)
    swarm.add_seeder("first", up=4e6)
    swarm.add("leecher", up=1e6)
    swarm.at(3.0, lambda: swarm.add_seeder("second", up=20e6))
    used: list[int] = []
    swarm.at(4.0, lambda: used.append(len(swarm.peers["second"].sent)))
    assert swarm.run_until_done(60)
    assert used[0] > 0


@pytest.mark.parametrize("graceful", [True, False])
def test_leechers_complete_the_file_after_the_only_seeder_left_if_they_have_every_piece(
    graceful: bool,
) -> None:
    swarm = Swarm(32 * MIB)
    crowd(swarm, 12, 5e6)
    seeder = swarm.peers["seeder"]
    assert swarm.run(lambda: _pieces_of_all_but(swarm, seeder.name) == full_mask(swarm.pieces), 30)
    assert not swarm.all_done()
    swarm.kill(seeder, graceful=graceful)
    assert swarm.run_until_done(swarm.now + 30)


def _pieces_of_all_but(swarm: Swarm, without: str) -> int:
    held = 0
    for peer in swarm.peers.values():
        if peer.name != without and peer.alive:
            held |= peer.download.picker.have
    return held


def test_downloads_continue_when_one_of_two_seeders_fails() -> None:
    swarm = Swarm(64 * MIB)
    for name in ("one", "two"):
        swarm.add_seeder(name, up=10e6)
    for number in range(6):
        swarm.add(f"leecher{number}", up=5e6)
    swarm.at(3.0, lambda: swarm.kill(swarm.peers["one"]))
    assert swarm.run_until_done(60)


def test_without_a_seeder_a_download_says_why_it_waits_and_continues_when_one_joins() -> None:
    swarm = Swarm(16 * MIB)
    crowd(swarm, 3, 5e6)
    swarm.at(1.0, lambda: swarm.kill(swarm.peers["seeder"]))
    assert not swarm.run_until_done(120)
    leecher = swarm.peers["leecher0"]
    assert leecher.download.wait_reason in (WaitReason.PIECES_MISSING, WaitReason.NO_PEERS)
    assert _pieces_of_all_but(swarm, "seeder") == swarm.peers["leecher1"].download.picker.have, (
        "all leechers have the same pieces"
    )
    swarm.add_seeder("another", up=5e6)
    assert swarm.run_until_done(200)


def test_peer_that_sends_corrupt_pieces_is_banned_by_each_receiver() -> None:
    swarm = Swarm(32 * MIB)
    crowd(swarm, 10, 5e6)
    liar = swarm.add("liar", up=50e6, have=full_mask(swarm.pieces), liar=True)
    assert swarm.run_until_done(60)
    for peer in swarm.peers.values():
        if peer.name.startswith("leecher"):
            assert peer.wrong_received <= 4, "it got requests after its first wrong piece"
            if peer.wrong_received:
                assert "liar" in peer.download.peers.banned
                assert [r.fault for r in peer.reports if r.peer_id == "liar"] == [Misbehavior.BAD_PIECE]
            assert not [r for r in peer.reports if r.peer_id != "liar" and r.fault is Misbehavior.BAD_PIECE]
    assert len(liar.sent) <= 4 * 10


def test_a_peer_that_never_answers_delays_a_download_only_briefly() -> None:
    swarm = Swarm(32 * MIB)
    crowd(swarm, 6, 5e6)
    swarm.add("mute", up=5e6, have=full_mask(swarm.pieces), mute=True)
    bound = swarm.bound_seconds()
    assert swarm.run_until_done(60)
    assert swarm.finish_seconds() <= 2 * bound + 1


def test_one_slow_seeder_does_not_delay_a_download() -> None:
    swarm = Swarm(64 * MIB)
    for number in range(6):
        swarm.add_seeder(f"seeder{number}", up=5e6)
    swarm.add_seeder("slow", up=20e3)  # a piece in 13 s
    swarm.add("leecher", up=1e6)
    assert swarm.run_until_done(60)
    assert swarm.finish_seconds() <= 1.1 * swarm.size_bytes / 30e6 + 0.2


def test_downloads_complete_beside_peers_that_never_announce_their_pieces() -> None:
    swarm = Swarm(16 * MIB)
    crowd(swarm, 6, 5e6)
    for number in range(2):
        swarm.add(f"silent{number}", up=5e6, confirms=False)
    assert swarm.run_until_done(60)


TOKEN_SECONDS = 1800.0  # The trackers' token lifetime.


# CI covers expiring tokens in test_tracker_outage.py.
@pytest.mark.long
@pytest.mark.parametrize("minutes", [10, pytest.param(60, marks=pytest.mark.long)])
def test_downloads_continue_without_trackers_until_their_tokens_expire(minutes: int) -> None:
    """A peer that knows one other peer finds the rest by PEX, and a ten-minute outage delays no download.

    Within an hour all tokens expire, so every download waits until a tracker is back.
    """
    up = 1e6
    size = int((minutes + 5) * 60 * up)  # no download can end before the trackers return
    swarm = Swarm(size, piece_bytes=4 * MIB, token_seconds=TOKEN_SECONDS)
    crowd(swarm, 6, up)
    assert swarm.run(lambda: all(peer.connections for peer in swarm.peers.values()), 5)
    for peer in swarm.peers.values():
        peer.waits.clear()
    swarm.tracker(False)
    late = swarm.add("late", up=up)
    late.token_until = TOKEN_SECONDS  # it had a token before the outage
    swarm.at(TOKEN_SECONDS, swarm.expire_token, late)
    late.download.feed(PeerJoined("leecher0", ("x",)), swarm.now)  # it remembers one peer
    gone_seconds = minutes * 60.0
    assert not swarm.run(lambda: swarm.now >= gone_seconds and swarm.all_done(), gone_seconds)
    assert len(late.connections) > 2
    told = {reason for peer in swarm.peers.values() if peer is not late for reason in peer.waits}
    if gone_seconds < TOKEN_SECONDS / 2:
        assert told <= {WaitReason.BUSY}, "a download was delayed"
    else:
        leechers = [peer for peer in swarm.peers.values() if not peer.download.picker.is_complete]
        assert leechers
        assert all(peer.download.wait_reason is WaitReason.TOKEN_EXPIRED for peer in leechers)
        assert told <= {WaitReason.BUSY, WaitReason.TOKEN_EXPIRED}, "a download had no peers"
    swarm.tracker(True)
    assert swarm.run_until_done(gone_seconds + size / up * 3)
    assert swarm.late_bytes == 0, "a peer received pieces after its token had expired"


def test_downloads_complete_while_many_peers_join_and_leave() -> None:
    swarm = Swarm(16 * MIB, seed=4)
    crowd(swarm, 10, 5e6)
    for number in range(60):
        swarm.at(0.1 * number, lambda name=f"visitor{number}": swarm.add(name, up=5e6))

        def leave(name: str = f"visitor{number}", graceful: bool = bool(number % 2)) -> None:
            swarm.kill(swarm.peers[name], graceful=graceful)

        if number % 3:
            swarm.at(0.1 * number + 1.5, leave)
    assert swarm.run(lambda: swarm.now > 7.5 and swarm.all_done(), 60)
    everything = full_mask(swarm.pieces)
    assert all(peer.download.picker.have == everything for peer in swarm.peers.values() if peer.alive)


def test_files_with_one_piece_and_with_none() -> None:
    small = Swarm(1000)
    crowd(small, 5, 1e6)
    assert small.run_until_done(10)
    empty = Swarm(0)
    crowd(empty, 2, 1e6)
    assert empty.run_until_done(10)


LINE_BYTES_PER_SECOND = 125e6
FLEET_SEEDS = range(3) if LONG else range(1)


def fleet(peers: int, seed: int, changed_pieces: int = 256) -> Swarm:
    """Return a fleet that is downloading a 256-piece version. Its peers start within a second, without the manifest."""
    swarm = Swarm(1024 * MIB, seed=seed, listing_seconds=0.1, handshake_seconds=0.005)
    assert swarm.pieces == 256
    swarm.add_seeder("seeder", up=LINE_BYTES_PER_SECOND)
    swarm.run(lambda: False, 0.1)  # the tracker lists it
    swarm.now = 0.0
    line = {"up": LINE_BYTES_PER_SECOND, "down": LINE_BYTES_PER_SECOND}
    add = partial(swarm.add, have=swarm.all_pieces >> changed_pieces, has_manifest=False, **line)
    for number in range(peers):
        swarm.at(swarm.rng.random(), add, f"leecher{number}")
    swarm.run(lambda: len(swarm.peers) > peers, 1.0)
    return swarm


def copies_sent(swarm: Swarm, changed_pieces: int = 256) -> float:
    """Return how many copies of the change the publisher sent, including partly sent pieces."""
    return len(swarm.peers["seeder"].sent) / changed_pieces


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", FLEET_SEEDS)
def test_fleet_finishes_within_one_and_a_half_times_the_lower_bound(seed: int) -> None:
    swarm = fleet(500 if LONG else 50, seed)
    assert swarm.run_until_done(60)
    last, most = (swarm.finish_seconds(share) / swarm.bound_seconds() for share in (1.0, 0.99))
    print(f"last: {last:.2f} times the bound; 99 %: {most:.2f}; copies: {copies_sent(swarm):.2f}")
    assert copies_sent(swarm) <= 1.5
    assert not any(peer.reports for peer in swarm.peers.values())
    assert last <= 1.5


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("changed_pieces", [4, 32])
def test_publisher_uploads_a_change_about_once_for_16_devices(changed_pieces: int, seed: int) -> None:
    swarm = fleet(16, seed, changed_pieces)
    assert swarm.run_until_done(5)
    assert copies_sent(swarm, changed_pieces) <= 1.5


@pytest.mark.timeout(1200)
def test_fleet_that_overloads_the_publisher_completes_without_fault_reports() -> None:
    peers = 3000 if LONG else 300
    swarm = fleet(peers, 0, changed_pieces=4)
    assert swarm.run_until_done(10)
    handshakes = swarm.peers["seeder"].handshake_count
    print(f"{swarm.finish_seconds():.1f} s; copies: {copies_sent(swarm, 4):.2f}; handshakes: {handshakes}")
    assert not any(peer.reports for peer in swarm.peers.values())
    assert copies_sent(swarm, 4) <= 1.5
    assert handshakes <= 2 * peers
    assert swarm.samples <= 3 * peers


@pytest.mark.parametrize("seed", SEEDS)
def test_isolated_clique_rejected_by_the_publisher_finds_other_peers(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each peer of the clique has all the connections that it wants, but none of them leads to a piece."""
    monkeypatch.setattr("peer.swarm.swarm.CONNECTIONS_PER_SWARM_MAX", 9)
    swarm = Swarm(16 * MIB, seed=seed)
    crowd(swarm, 9, 1e6)
    swarm.run(lambda: False, 1.0)
    swarm.tracker(False)
    island = [swarm.add(f"islander{number}", up=1e6) for number in range(FIRST_LEECHER_CONNECTIONS_MAX + 1)]
    for peer, other in permutations(island, 2):
        peer.download.feed(PeerJoined(other.name, ("x",)), swarm.now)
    swarm.run(lambda: False, 2.0)
    assert all(set(peer.connections) == {member.name for member in island} - {peer.name} for peer in island)
    swarm.tracker(True)
    assert swarm.run(lambda: all(peer.download.picker.have for peer in island), 16), (
        "before the others are complete"
    )
    assert swarm.run_until_done(60)


def test_peers_that_cannot_forward_pieces_wait_only_for_the_head_start() -> None:
    swarm = Swarm(4 * MIB)
    swarm.add_seeder("seeder", up=1e9)
    for number in range(20):
        swarm.add(f"leecher{number}", up=1e6, confirms=False, mute=True)
    assert swarm.run_until_done(head_start.SECONDS_MAX + 2)


def test_100_leechers_that_start_together() -> None:
    swarm = Swarm(8 * MIB)
    crowd(swarm, 100, 5e6)
    bound = swarm.bound_seconds()
    assert swarm.run_until_done(60)
    assert swarm.finish_seconds() <= 3 * bound
