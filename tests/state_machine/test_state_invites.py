"""Invites: who may manage and redeem one, when it is revoked, and that an error reveals nothing."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from state_worlds import list_members, run

from state_machine import commands as c
from state_machine import limits, queries
from state_machine.errors import Error
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied, RuleRejection
from state_machine.schema.invites import InvitedNode
from testkit.invites import (
    access_key,
    account_invite,
    device_invite,
    group_invite,
    group_invites_of,
    new_device,
    tracker_invite,
)

SECRET, OTHER = "a" * 64, "b" * 64
PEER = "a" * 52


@pytest.fixture
def machine() -> StateMachine:
    """ann's group `g` has an admin and a member. Both ann and the admin have created invites."""
    machine = StateMachine()
    for user in ("ann", "adm", "mem", "bob"):
        run(machine, c.RegisterUser(user, "h", 1))
    run(machine, c.CreateGroup("g", "ann", 1))
    for user in ("adm", "mem"):
        run(machine, c.RequestJoin("g", user, 1))
        run(machine, c.AcceptRequest("g", user, "ann", 1))
    run(machine, c.SetRole("g", "adm", "admin", "ann", 1))
    for secret, creator in ((SECRET, "ann"), (OTHER, "adm")):
        assert isinstance(run(machine, group_invite("g", secret, 1, 100, False, creator, 1)), Applied)
    return machine


def makers(machine: StateMachine) -> list[str]:
    return [invite.made_by for invite in group_invites_of(machine.state, "g")]


def test_all_invalid_invites_get_the_same_error(machine: StateMachine) -> None:
    run(machine, c.EnterGroup("g", SECRET, "bob", 2))
    run(machine, c.RevokeInvite("group", OTHER[:8], "g", "ann", 2))
    run(machine, group_invite("g", "c" * 64, 1, 5, False, "ann", 2))
    run(machine, c.RegisterUser("cia", "h", 1))
    dead = {"used": SECRET, "revoked": OTHER, "expired": "c" * 64, "invented": "d" * 64}
    rejections = [run(machine, c.EnterGroup("g", secret, "cia", 9)) for secret in dead.values()]
    rejections.append(run(machine, c.EnterGroup("no such group", SECRET, "cia", 9)))
    rejections += [
        run(machine, c.RegisterWithInvite(name, new_device(name), "g", SECRET, 9)) for name in ("new", "ann")
    ]
    assert all(isinstance(outcome, RuleRejection) for outcome in rejections)
    assert all(rejection == rejections[0] for rejection in rejections)


def test_a_secret_grants_only_its_own_type(machine: StateMachine) -> None:
    secret_hash, node = "c" * 64, InvitedNode("n2", "h:1", "h:2", "key")
    run(machine, c.SetPolicy("invitation"))
    run(machine, c.PutPeer(PEER, "ann", 1))
    run(machine, access_key("g", "ci", secret_hash, True, 0, "ann", 1))
    for wrong in (secret_hash, SECRET):
        for command in (
            c.RegisterUser("new", "h", 2, wrong),
            c.RedeemDeviceInvite("ann", wrong, new_device("pc"), 2, 9),
            c.RedeemTrackerInvite(wrong, "pin", node, None, "", 2),
        ):
            assert run(machine, command).describe().code == "denied", command
    assert run(machine, c.EnterGroup("g", secret_hash, "bob", 2)).error == Error.INVITE_INVALID


def test_a_user_manages_no_invites_of_operators_or_of_other_users(machine: StateMachine) -> None:
    run(machine, c.PutPeer(PEER, "ann", 1))
    for create in (
        account_invite(SECRET, 99),
        tracker_invite(SECRET, 99),
        device_invite(PEER, SECRET, 99, False, "ann", 1),
    ):
        assert isinstance(run(machine, replace(create, actor="adm")), RuleRejection)
        assert isinstance(run(machine, create), Applied)
        for invite_id in ("all", SECRET[:8]):
            run(machine, c.RevokeInvite(create.grant.type, invite_id, "ann", "adm", 2))
        assert len(machine.state.all_invites(create.grant.type)) == 1


def test_all_is_an_ordinary_name_for_an_access_key(machine: StateMachine) -> None:
    for name, secret_hash in (("all", SECRET), ("ci", OTHER)):
        run(machine, access_key("g", name, secret_hash, False, 0, "ann", 1))
    for invite_type in ("group", "key"):
        run(machine, c.RevokeInvite(invite_type, "all", "g", "ann", 2, 9))
    assert [invite.id for invite in machine.state.all_invites("group", "key")] == ["ci"]


def test_a_taken_name_does_not_use_up_the_invite(machine: StateMachine) -> None:
    taken = run(machine, c.RegisterWithInvite("bob", new_device("bob"), "g", SECRET, 2))
    assert isinstance(taken, RuleRejection)
    assert taken.describe().code == "conflict"
    assert isinstance(run(machine, c.RegisterWithInvite("ben", new_device("ben"), "g", SECRET, 2)), Applied)
    assert machine.state.members.get("g", "ben") is not None


@pytest.mark.parametrize(
    ("command", "left"),
    [
        (c.RemoveMember("g", "mem", "adm", 2, 9), []),
        (c.LeaveGroup("g", "adm", 2, 9), ["ann"]),
        (c.SetRole("g", "adm", "member", "ann", 2), ["ann"]),
        (c.SetPolicy("invitation"), ["ann", "adm"]),
        (c.LeaveGroup("g", "mem", 2, 9), ["ann", "adm"]),
        (c.Prune(101), []),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, c.Command) else "",
)
def test_invites_are_revoked_with_the_permission_to_create_them(
    machine: StateMachine, command: c.AnyCommand, left: list[str]
) -> None:
    assert isinstance(run(machine, command), Applied)
    assert makers(machine) == left


def test_the_audit_log_names_the_invite_and_its_creator(machine: StateMachine) -> None:
    run(machine, c.EnterGroup("g", OTHER, "bob", 2))
    entry = queries.group_log(machine.state, "g")[-1]
    assert (entry.actor, entry.action) == ("bob", "enter")
    assert entry.parameters == {"invite": "bbbbbbbb", "invited_by": "adm"}


def test_closing_registration_revokes_no_invite(machine: StateMachine) -> None:
    run(machine, c.SetPolicy("invitation"))
    assert isinstance(run(machine, c.RegisterWithInvite("ben", new_device("ben"), "g", SECRET, 2)), Applied)


@pytest.mark.parametrize(
    ("command", "owner"),
    [
        (c.LeaveGroup("g", "ann", 2, 9), "mem"),
        (c.DeleteUser("ann", 2, 9), "mem"),
        (c.SetRole("g", "adm", "owner", "ann", 2), "ann"),
        (c.AssignGroup("g", "adm", 2), "ann"),
    ],
)
def test_a_disabled_user_cannot_become_an_owner(
    machine: StateMachine, command: c.AnyCommand, owner: str
) -> None:
    run(machine, c.DisableUser("adm", 2, 9))
    run(machine, command)
    assert next(iter(list_members(machine.state, "g"))) == owner


def test_an_admin_grants_the_named_role_even_if_the_request_has_changed(machine: StateMachine) -> None:
    run(machine, group_invite("g", "c" * 64, 1, 100, True, "ann", 1, is_read_only=True))
    run(machine, c.EnterGroup("g", "c" * 64, "bob", 2))
    too_much = run(machine, c.AcceptRequest("g", "bob", "ann", 3))
    assert isinstance(too_much, RuleRejection)
    assert too_much.error == Error.JOIN_REQUEST_READ_ONLY

    run(machine, c.WithdrawRequest("g", "bob", 3))
    run(machine, c.RequestJoin("g", "bob", 3))
    run(machine, c.AcceptRequest("g", "bob", "ann", 4, "reader"))
    assert list_members(machine.state, "g")["bob"].role == "reader"


def test_a_user_invited_as_a_reader_cannot_ask_again_as_a_member(machine: StateMachine) -> None:
    run(machine, group_invite("g", "c" * 64, 1, 100, True, "ann", 2, is_read_only=True))
    for command in (
        c.EnterGroup("g", "c" * 64, "bob", 3),
        c.WithdrawRequest("g", "bob", 4),
        c.RequestJoin("g", "bob", 5),
    ):
        assert isinstance(run(machine, command), Applied)
    assert run(machine, c.AcceptRequest("g", "bob", "ann", 6)).error == "join_request_read_only"

    later_ms = 6 + limits.INVITED_READER_RETENTION_MS
    for command in (c.WithdrawRequest("g", "bob", 7), c.Prune(later_ms), c.RequestJoin("g", "bob", later_ms)):
        run(machine, command)
    assert isinstance(run(machine, c.AcceptRequest("g", "bob", "ann", later_ms)), Applied)
