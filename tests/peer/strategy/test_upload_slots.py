"""Upload slots: downloaders take turns, and no ticket is lost."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from peer.strategy.upload_slots import Busy, UploadSlots


def test_downloaders_take_turns() -> None:
    slots = UploadSlots(slots=1)
    assert slots.request("greedy", 1, 0.0) is True
    for ticket in range(2, 7):
        assert slots.request("greedy", ticket, 0.0) is False
    assert slots.request("modest", 7, 0.0) is False
    order = []
    current = 1
    for _ in range(6):
        (current,) = slots.release(current, 1.0)
        order.append(current)
    assert order.index(7) <= 1


def test_full_queue_returns_busy_with_a_retry_estimate() -> None:
    slots = UploadSlots(slots=1, queue_max=3, queue_per_downloader_max=2)
    assert slots.request("a", 1, 0.0) is True
    assert slots.release(1, 2.0) == []  # a send takes two seconds
    assert slots.request("a", 2, 2.0) is True
    assert [slots.request("a", ticket, 2.0) for ticket in (3, 4)] == [False, False]
    busy = slots.request("a", 5, 2.0)
    assert isinstance(busy, Busy) and slots.queued == 2
    assert slots.request("b", 6, 2.0) is False
    busy = slots.request("b", 7, 2.0)
    assert isinstance(busy, Busy)
    assert busy.retry_after_seconds == 8.0  # Three queued requests plus this one, at two seconds each.


def test_a_full_queue_still_takes_the_first_request_of_a_user() -> None:
    slots = UploadSlots(slots=1, queue_max=3)
    for ticket in range(4):
        assert slots.request(f"mal{ticket}", ticket, 0.0, user="mal") is (ticket == 0)
    assert isinstance(slots.request("mal9", 9, 0.0, user="mal"), Busy)
    assert slots.request("ben", 10, 0.0) is False
    assert isinstance(slots.request("ben", 11, 0.0), Busy)


def test_a_user_with_many_peers_gets_one_slot_at_a_time_while_others_download() -> None:
    slots = UploadSlots()
    sending = [
        ticket for ticket in range(25) if slots.request(f"mal{ticket}", ticket, 0.0, user="mal") is True
    ]
    assert len(sending) == 8, "alone, the user may use all slots"
    assert slots.request("ben", 100, 0.0) is False
    granted = [slots.release(ticket, 1.0) for ticket in sending]
    assert granted[0] == [100]
    assert granted[-1] == [8], "all slots of this user are free again"
    assert not any(granted[1:-1])
    assert slots.request("ben", 101, 1.0) is False
    assert slots.release(100, 2.0) == [101]
    assert len(slots.release(101, 3.0)) == 7, "alone again"


@settings(max_examples=100, deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 4)), max_size=80), st.integers(1, 4))
def test_no_ticket_is_lost_and_no_slot_is_given_twice(steps: list[tuple[bool, int]], slot_count: int) -> None:
    slots = UploadSlots(slots=slot_count, queue_max=10, queue_per_downloader_max=4)
    sending: list[int] = []
    waiting: list[int] = []
    for ticket, (ask, who) in enumerate(steps):
        if ask:
            answer = slots.request(f"d{who}", ticket, ticket / 10)
            if answer is True:
                sending.append(ticket)
            elif answer is False:
                waiting.append(ticket)
            else:
                assert len(waiting) >= 4
        elif who and sending:
            granted = slots.release(sending.pop(who % len(sending)), ticket / 10)
            for one in granted:
                waiting.remove(one)
            sending += granted
        elif waiting:
            assert slots.release(waiting.pop(who % len(waiting)), ticket / 10) == []
        assert len(sending) <= slot_count
        assert (slots.sending, slots.queued) == (len(sending), len(waiting))


def test_devices_of_an_access_key_get_half_of_the_slots_under_contention() -> None:
    slots = UploadSlots()
    assert slots.request("ben", 100, 0.0) is True
    assert (
        sum(slots.request(f"pod{ticket}", ticket, 0.0, user="key:ci:7") is True for ticket in range(25)) == 4
    )


def test_the_many_keys_of_one_group_cannot_lock_another_group_out() -> None:
    slots = UploadSlots()
    slots.request("mal", 99, 0.0, group="crew")
    for ticket in range(20):
        slots.request(f"pod{ticket}", ticket, 0.0, user=f"key:{ticket}:1", group="hostile")
    for ticket in (20, 21):
        assert slots.request("ben", ticket, 0.0, group="crew") is False
    assert slots.ticket_to_preempt("key:19:1", "hostile") is None
    assert slots.ticket_to_preempt("ben", "crew") == 0
    assert slots.release(0, 4.0) == [20]
    assert slots.release(20, 4.1) == [21]


def test_a_preempted_key_of_another_group_does_not_get_its_slot_back() -> None:
    slots = UploadSlots()
    for ticket in range(16):
        group = ("other", "crew")[ticket % 2]
        slots.request(f"pod{ticket}", ticket, 0.0, user=f"key:{group}:1", group=group)
    assert slots.request("ben", 20, 0.0, group="crew") is False
    assert slots.ticket_to_preempt("ben", "crew") == 0
    assert slots.release(0, 4.0) == [20]
