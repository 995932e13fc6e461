"""The rules for a user's devices: names, device invites, removal and clone detection."""

from __future__ import annotations

from typing import Any

import pytest
from state_worlds import run

from state_machine import commands as c
from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_2, CLUSTER_VERSION_1_3
from state_machine.errors import Code
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied, RuleRejection
from state_machine.schema.invites import InvitedNode
from testkit.invites import device_invite, tracker_invite
from testkit.state_digest import state_digest

A, B, C, D = (letter * 52 for letter in "abcd")
SECRET = "1" * 64
LATER_MS = 10**9


def ok(machine: StateMachine, *commands: c.AnyCommand) -> Any:
    for command in commands:
        outcome = run(machine, command)
        assert isinstance(outcome, Applied), outcome
    return outcome.value


def rejection(machine: StateMachine, command: c.AnyCommand) -> Code:
    outcome = run(machine, command)
    assert isinstance(outcome, RuleRejection), outcome
    return outcome.describe().code


@pytest.fixture
def machine() -> StateMachine:
    machine = StateMachine()
    ok(machine, c.RegisterUser("ben", "h", 1), c.PutPeer(A, "ben", 1, "first", "pc", "h"))
    return machine


def link(creator: str = A, *, is_for_copy: bool = False) -> c.CreateInvite:
    return device_invite(creator, SECRET, 100, is_for_copy, "ben", 1)


def use(peer_id: str, at_ms: int = 2) -> c.RedeemDeviceInvite:
    return c.RedeemDeviceInvite("ben", SECRET, c.NewDevice(peer_id, "invited", "pc"), at_ms, LATER_MS)


def is_valid(machine: StateMachine, peer_id: str, login_key: str = "invited") -> bool:
    return machine.state.is_logged_in("ben", peer_id, login_key)


def names(machine: StateMachine) -> dict[str, str]:
    return {peer_id: peer.name for peer_id, peer in machine.state.user_peers("ben").items()}


def test_names_are_unique_and_permanent(machine: StateMachine) -> None:
    ok(machine, link(), use(B), c.PutPeer(C, "ben", 1, "s", "pc"), c.PutPeer(A, "ben", 1, "first", "other"))
    assert names(machine) == {A: "pc", B: "pc-2", C: "pc-3"}
    assert rejection(machine, c.PutPeer(D, "ben", 1, "s", "\x1b[2J")) == Code.INVALID
    too_long = "x" * (limits.DEVICE_NAME_CHARS_MAX + 1)
    assert rejection(machine, c.PutPeer(D, "ben", 1, "s", too_long)) == Code.OVER_LIMIT


def test_a_device_invite_works_once_and_until_it_expires(machine: StateMachine) -> None:
    ok(machine, link())
    assert rejection(machine, use(B, at_ms=100)) == Code.DENIED
    ok(machine, use(B))
    assert rejection(machine, use(C)) == Code.DENIED


TRACKER_LINK = tracker_invite(SECRET, 500)


def test_a_tracker_invite_signs_in_once_and_keeps_its_own_expiry(machine: StateMachine) -> None:
    ok(machine, TRACKER_LINK, link())
    assert rejection(machine, use(B, at_ms=500)) == Code.DENIED
    ok(machine, use(B, at_ms=499))
    assert rejection(machine, use(C)) == Code.DENIED


@pytest.mark.parametrize(
    "end",
    [
        c.RevokeInvite("tracker", "all"),
        c.ForgetNode("n1"),
        c.RedeemTrackerInvite(
            secret_hash=SECRET,
            node=InvitedNode("n2", "h:1", "h:2", "key"),
            ca_pin="pin",
            at_ms=2,
            address="",
            account=None,
        ),
    ],
)
def test_a_revoked_or_redeemed_tracker_invite_cannot_sign_in(
    machine: StateMachine, end: c.AnyCommand
) -> None:
    ok(machine, TRACKER_LINK, link(), end)
    assert rejection(machine, use(B)) == Code.DENIED


def test_unused_device_invites_are_limited(machine: StateMachine) -> None:
    for number in range(2 * limits.DEVICE_INVITES_PER_USER_MAX):
        ok(machine, device_invite(A, f"{number:064x}", number, False, "ben", 1))
    assert len(machine.state.invites) == limits.DEVICE_INVITES_PER_USER_MAX


def test_clones_are_removed_recursively_except_for_the_caller(machine: StateMachine) -> None:
    ok(machine, link(is_for_copy=True), use(B), link(B, is_for_copy=True), use(C))
    ok(machine, link(is_for_copy=True), use(D))
    ok(machine, c.RemovePeer(A, "ben", 3, LATER_MS, D))
    assert [peer for peer in (B, C, D) if is_valid(machine, peer)] == [D] == list(names(machine))


def origin(machine: StateMachine, peer_id: str) -> tuple[str, str]:
    peer = machine.state.peers.get(peer_id)
    assert peer is not None
    return peer.added_by, peer.added_through


def test_neither_a_removal_nor_a_new_invite_hides_the_origin_of_a_device(machine: StateMachine) -> None:
    ok(machine, link(), use(B), link(B), use(C), link(C), use(C), link(C), use(A))
    assert [origin(machine, peer_id) for peer_id in (A, B, C)] == [("", ""), (A, ""), (B, "")]
    ok(machine, c.RemovePeer(B, "ben", 3, LATER_MS), link(C), use(B))
    assert origin(machine, C) == (A, "pc-2")
    ok(machine, c.RemovePeer(A, "ben", 3, LATER_MS))
    assert [origin(machine, peer_id) for peer_id in (B, C)] == [(C, ""), ("", "pc")]


def test_an_invite_survives_the_eviction_of_the_inviting_device(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PEERS_PER_USER_MAX", 1)
    ok(machine, link(), use(B))
    assert origin(machine, B) == ("", "pc")


def test_the_login_of_a_removed_device_stays_revoked_when_another_account_binds_its_key(
    machine: StateMachine,
) -> None:
    ok(machine, link(), use(B), c.RemovePeer(B, "ben", 3, LATER_MS))
    ok(machine, c.RegisterUser("eve", "h", 1), c.RecoverUser("eve", SECRET, 100, 1, 1))
    ok(machine, c.RedeemDeviceInvite("eve", SECRET, c.NewDevice(B, "invited", "pc"), 2))
    assert not is_valid(machine, B)


@pytest.mark.parametrize("login", [c.PutPeer(A, "ben", 2, "invited", "", "h"), use(A)])
def test_a_new_login_revokes_the_key_that_it_replaces(machine: StateMachine, login: c.AnyCommand) -> None:
    ok(machine, link(), login)
    assert (is_valid(machine, A, "first"), is_valid(machine, A)) == (False, True)


def test_only_a_device_that_has_not_used_the_password_resumes_its_login(machine: StateMachine) -> None:
    ok(machine, link(), use(B), c.EndLogin("ben", A, "first"), c.EndLogin("ben", B, "invited"))
    assert not is_valid(machine, B)
    assert rejection(machine, c.ResumeLogin("ben", A, "first")) == Code.CONFLICT
    ok(machine, c.ResumeLogin("ben", B, "invited"))
    assert is_valid(machine, B)


def test_only_a_run_that_knows_the_latest_run_takes_the_key_back(machine: StateMachine) -> None:
    def claim(own: int = 0, later: int = 0) -> int:
        return int(ok(machine, c.ClaimRun(A, own, later, "ben", 1))["run"])

    first, second, third = claim(), claim(), claim()
    assert claim(first, second) == third, "a late claim, whose process may have been restarted since"
    assert claim(first, third) == first
    assert claim(second, third) == first
    peer = machine.state.peers.get(A)
    assert peer is not None and peer.copy_run == third


@pytest.mark.parametrize("by_link", [False, True])
def test_an_evicted_device_is_signed_out(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch, by_link: bool
) -> None:
    monkeypatch.setattr(limits, "PEERS_PER_USER_MAX", 2)
    ok(machine, c.PutPeer(B, "ben", 1, "second"), link(B))
    ok(machine, use(C) if by_link else c.PutPeer(C, "ben", 2, "third", "", "h", LATER_MS))
    assert names(machine).keys() == {B, C}
    assert (is_valid(machine, A, "first"), is_valid(machine, B, "second")) == (False, True)
    assert machine.state.users.get("ben").tokens_epoch == machine.revision


def test_a_device_invite_that_is_rejected_late_changes_nothing(machine: StateMachine) -> None:
    """The rule replaces the peer's login when it finds the name invalid."""
    ok(machine, c.PutPeer(B, "ben", 1, "unnamed"), link())
    before = state_digest(machine)
    assert (
        rejection(machine, c.RedeemDeviceInvite("ben", SECRET, c.NewDevice(B, "invited", "a/b"), 2))
        == Code.INVALID
    )
    assert state_digest(machine) == before
    assert is_valid(machine, B, "unnamed")


def removal(peer_id: str) -> c.RemovePeer:
    return c.RemovePeer(peer_id, "ben", 3, LATER_MS)


@pytest.mark.parametrize(
    "disguise",
    [
        pytest.param([], id="none"),
        pytest.param([link(), use(A)], id="its own invite"),
        pytest.param([link(), use(B), removal(A), link(B), use(A), removal(B)], id="added again"),
        pytest.param([link(), use(A), link(is_for_copy=True), use(B), link(B)], id="a clone"),
    ],
)
def test_a_thief_cannot_keep_the_account_password_of_a_lost_device(
    machine: StateMachine, disguise: list[c.AnyCommand]
) -> None:
    thief = c.PutPeer(D, "ben", 2, "with the password", "", "h")
    ok(machine, *disguise, thief, c.RecoverUser("ben", "3" * 64, 100, 4, LATER_MS, A))
    assert not is_valid(machine, D, "with the password")
    assert rejection(machine, thief) == Code.CONFLICT


def test_losing_a_device_keeps_the_invited_devices_logged_in(machine: StateMachine) -> None:
    ok(machine, link(), use(B), link(), c.RecoverUser("ben", "3" * 64, 100, 4, LATER_MS, A))
    assert is_valid(machine, B)
    assert rejection(machine, use(C)) == Code.DENIED


def announcement(peer_id: str) -> c.AnnouncePeers:
    return c.AnnouncePeers((c.Announcement(peer_id, "ben", ("https://pc:9000",), (), True, False),), 3)


@pytest.mark.parametrize(
    "ending",
    [
        c.EndLogin("ben", A, "first", LATER_MS, 5),
        c.ChangePassword("ben", "new", 5, LATER_MS),
        c.DisableUser("ben", 5, LATER_MS),
        c.RecoverUser("ben", SECRET, 100, 5, LATER_MS),
        c.RecoverUser("ben", SECRET, 100, 5, LATER_MS, peer_id=B),
    ],
)
def test_a_lease_ends_with_its_login(machine: StateMachine, ending: c.AnyCommand) -> None:
    ok(machine, c.RaiseClusterVersion(CLUSTER_VERSION_1_3), c.PutPeer(B, "ben", 1, "other"), announcement(A))
    ok(machine, ending)
    assert A not in machine.state.leases and machine.state.peers[A].last_seen_ms == 5
    ok(machine, announcement(A), c.RenewPeers((A,)))  # These were on their way when the login ended.
    assert A not in machine.state.leases


def test_a_new_login_ends_the_lease_of_the_one_that_it_replaces(machine: StateMachine) -> None:
    ok(machine, c.RaiseClusterVersion(CLUSTER_VERSION_1_3), announcement(A))
    ok(machine, c.PutPeer(A, "ben", 4, "first", "pc", "h"))
    assert A in machine.state.leases
    ok(machine, c.PutPeer(A, "ben", 5, "second", "pc", "h"))
    assert A not in machine.state.leases
    ok(machine, announcement(A))
    assert A in machine.state.leases


def test_a_logout_in_the_log_of_an_earlier_release_keeps_the_lease(machine: StateMachine) -> None:
    ok(machine, c.RaiseClusterVersion(CLUSTER_VERSION_1_2), announcement(A), c.EndLogin("ben", A, "first"))
    assert A in machine.state.leases
