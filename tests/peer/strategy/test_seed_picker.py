"""The seed picker sends each piece once before any piece twice, and behaves like a naive model."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from peer.bitfield import full_mask, mask_indices
from peer.strategy.seed_picker import UNCONFIRMED_SECONDS, SeedPicker


def test_each_piece_is_sent_once_and_then_nothing_is_left_to_choose() -> None:
    picker = SeedPicker("s", "m", 100)
    sent = []
    for number in range(100):
        downloader = f"a{number % 3}"
        index = picker.pick(full_mask(100), 0.0)
        assert index is not None
        picker.send_started(downloader, index, 0.0)
        sent.append(index)
    assert sorted(sent) == list(range(100))
    assert picker.pick(full_mask(100), 0.0) is None


def test_a_send_that_is_never_confirmed_stops_counting() -> None:
    picker = SeedPicker("s", "m", 4)
    for _ in range(4):
        index = picker.pick(full_mask(4), 0.0)
        assert index is not None
        picker.send_started("liar", index, 0.0)
    assert picker.pick(full_mask(4), 1.0) is None
    assert picker.pick(full_mask(4), 2.5) is not None


def test_sends_of_pieces_requested_by_index_use_no_memory_after_they_end() -> None:
    picker = SeedPicker("s", "m", 1000)
    picker.peer_connected("alone", 0)
    for index in range(1000):
        picker.send_started("alone", index, float(index))
        picker.peer_has("alone", 1 << index)
    picker.send_started("alone", 5, 1000.0)
    assert len(picker._sends) <= 2


def test_a_confirmed_copy_counts_until_its_peer_leaves() -> None:
    picker = SeedPicker("s", "m", 1)
    picker.peer_connected("a", 0)
    picker.send_started("a", 0, 0.0)
    picker.peer_has("a", 1)
    assert picker.pick(1, 100.0) is None
    picker.peer_disconnected("a")
    assert picker.pick(1, 100.0) == 0


def test_a_failed_send_stops_counting_and_copies_of_seeders_do_not_count() -> None:
    picker = SeedPicker("s", "m", 2)
    picker.peer_connected("seeder", 0b11)
    picker.send_started("a", 0, 0.0)
    picker.send_started("a", 1, 0.0)
    assert picker.pick(0b11, 0.0) is None
    picker.end_send("a", 1)
    assert picker.pick(0b11, 0.0) == 1


def test_picks_only_pieces_that_the_downloader_wants_and_lacks() -> None:
    picker = SeedPicker("s", "m", 8)
    picker.peer_connected("a", 0b00000001)
    assert {picker.pick(0b10000111, 0.0) for _ in range(50)} == {1, 2, 7}


def test_different_seeders_begin_with_different_pieces() -> None:
    firsts = {SeedPicker(f"s{n}", "m", 4096).pick(full_mask(4096), 0.0) for n in range(20)}
    assert len(firsts) > 15


@settings(max_examples=100, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3), st.integers(0, 255)), max_size=60))
def test_the_picker_agrees_with_a_naive_model(steps: list[tuple[int, int, int]]) -> None:
    picker = SeedPicker("s", "m", 8)
    counted: dict[str, set[int]] = {}
    sends: dict[tuple[str, int], float] = {}
    now = 0.0
    for what, who, value in steps:
        peer = f"p{who}"
        now += value / 100
        pieces = set(mask_indices(value))
        match what:
            case 0:
                picker.peer_connected(peer, value)
                counted[peer] = set() if value == 255 else set(pieces)
            case 1:
                picker.peer_has(peer, value)
                if peer in counted:
                    counted[peer] |= pieces
            case 2:
                picker.peer_disconnected(peer)
                counted.pop(peer, None)
            case 3:
                picker.end_send(peer, value % 8)
                sends.pop((peer, value % 8), None)
            case _:
                sends = {key: end for key, end in sends.items() if end > now}
                out = {index for _, index in sends} | set().union(*counted.values())
                candidates = pieces - out
                chosen = picker.pick(value, now)
                assert (chosen in candidates) if candidates else chosen is None
                if chosen is not None:
                    picker.send_started(peer, chosen, now)
                    sends[(peer, chosen)] = now + UNCONFIRMED_SECONDS
