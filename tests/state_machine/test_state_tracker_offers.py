"""A device's offer to run a tracker, an operator's approval, and the removal of a lost device."""

from __future__ import annotations

import pytest
from test_state_permissions import World

from state_machine import commands as c
from state_machine import limits, queries
from state_machine.errors import Error
from state_machine.schema.invites import DeviceGrant, InvitedNode, Issuer, TrackerGrant
from state_machine.state.rows import NO_PASSWORD, TrackerDevice
from testkit.invites import new_device

REQUEST, RECOVERY = "a" * 64, "b" * 64
JOIN = c.RedeemTrackerInvite(REQUEST, "pin", InvitedNode("n2", "h:1", "https://h:2", "key"), None, "", 9)


def approval(peer_id: str) -> c.CreateInvite:
    return c.CreateInvite(TrackerGrant("pin", peer_id=peer_id), REQUEST, 99, "", 9, Issuer("operator"))


@pytest.fixture
def world() -> World:
    world = World()
    world.ok(c.PutTrackerOffer("g", world.peer["mem"], REQUEST, "mem"))
    return world


def test_only_an_operator_makes_a_request_redeemable(world: World) -> None:
    assert world.no(JOIN).error is Error.INVITE_INVALID
    by_owner = c.CreateInvite(TrackerGrant("pin", peer_id=world.peer["mem"]), REQUEST, 99, "own", 9)
    assert world.no(by_owner).error is Error.OPERATOR_NOT_LISTED
    assert world.no(approval(world.peer["two"])).error is Error.INVITE_INVALID  # That device has not asked.
    world.ok(approval(world.peer["mem"]))
    world.ok(JOIN)
    assert [view.node_ids for _, view in queries.own_peers(world.state, "mem", "")] == [["n2"]]
    assert not world.state.tracker_offers.get("g", world.peer["mem"])


def test_a_device_is_known_to_have_the_ca_key_until_a_rotation_without_its_node(world: World) -> None:
    def removed() -> list[list[str]]:
        return [view.node_ids for view in queries.removed_tracker_devices(world.state, "mem")]

    world.ok(approval(world.peer["mem"]))
    world.ok(JOIN)
    world.ok(c.ClaimTracker("n2", "two", False, None, world.peer["two"]))  # The thief blames another device.
    world.ok(c.RemovePeer(world.peer["mem"], "mem", 9, 99))
    assert removed() == [["n2"]]
    world.ok(c.RevokeAllInvites(99, ("n1", "n2")))
    assert removed() == [["n2"]]
    # A thief can remove the node and rotate the CA, but is then still an operator, and has the new key.
    world.ok(c.PutOperator("c" * 64, "own", "n1", 9, 99))
    world.ok(c.PutOperator(RECOVERY, "thief", "n2", 9, 99))
    world.ok(c.RevokeAllInvites(99, ("n1",)))
    assert removed() == [["n2"]]
    world.ok(c.RevokeOperator(RECOVERY, 9))
    world.ok(c.RevokeAllInvites(99, ("n1",)))
    assert removed() == []


def test_an_approved_device_cannot_use_the_node_id_of_another(world: World) -> None:
    world.ok(c.ClaimTracker("n2", "two", False, None, world.peer["two"]))
    world.ok(approval(world.peer["mem"]))
    assert world.no(JOIN).error is Error.INVITE_INVALID


@pytest.mark.parametrize("loss", ["removed", "lost", "disabled", "left", "rejected", "deleted"])
@pytest.mark.parametrize("is_redeemed", [False, True])
def test_an_approval_is_void_once_its_device_is_locked_out(
    world: World, loss: str, is_redeemed: bool
) -> None:
    peer_id = world.peer["mem"]
    world.ok(approval(peer_id))
    if is_redeemed:
        world.ok(JOIN)
    commands: dict[str, c.AnyCommand] = {
        "removed": c.RemovePeer(peer_id, "mem", 9, 99),
        "lost": c.RecoverUser("mem", RECOVERY, 99, 9, 99, peer_id),
        "disabled": c.DisableUser("mem"),
        "rejected": c.RemoveTrackerOffer("g", peer_id, "own"),
        "deleted": c.DeleteGroup(group="g", actor="own"),
        "left": c.LeaveGroup(group="g", actor="mem"),
    }
    world.ok(commands[loss])
    assert not world.state.invites_in_scope(TrackerGrant), (
        "the leader admits the node of every redeemed invite"
    )
    assert world.no(JOIN).error is Error.INVITE_INVALID


@pytest.mark.parametrize("actor", ["own", "mem"])
def test_an_admin_or_its_user_removes_an_offer(world: World, actor: str) -> None:
    assert world.no(c.RemoveTrackerOffer("g", world.peer["mem"], "two")).error is Error.ADMIN_REQUIRED
    world.no(c.PutTrackerOffer("g", world.peer["mem"], RECOVERY, "two"))
    world.ok(c.RemoveTrackerOffer("g", world.peer["mem"], actor))
    assert world.no(approval(world.peer["mem"])).error is Error.INVITE_INVALID


def test_a_disabled_user_loses_a_device_and_can_replace_it_only_once_enabled(world: World) -> None:
    world.ok(c.DisableUser("mem"))
    world.ok(c.RecoverUser("mem", RECOVERY, 99, 9, 99, world.peer["mem"]))
    assert world.state.peers.get(world.peer["mem"]) is None
    redeem = c.RedeemDeviceInvite("mem", RECOVERY, new_device("spare"), 9)
    assert world.no(redeem).error is Error.USER_DISABLED
    world.ok(c.EnableUser("mem"))
    world.ok(redeem)


def test_a_lost_only_device_loses_the_account_password_and_its_replica(world: World) -> None:
    world.ok(c.RecoverUser("mem", RECOVERY, 99, 9, 99, world.peer["mem"]))
    assert queries.password_hash(world.state, "mem") == NO_PASSWORD
    assert world.state.replicas.get("g", world.peer["mem"]) is None
    assert list(world.state.invites_in_scope(DeviceGrant, "mem")) == [RECOVERY]


def test_a_removed_device_is_described_whatever_the_order_of_its_nodes() -> None:
    # There are more nodes than shards, so the order within a shard matters. A snapshot does not preserve it.
    rows = [(f"n{number}", TrackerDevice("gone", "mem", f"name{number}", number)) for number in range(64)]
    views = []
    for in_order in (rows, rows[::-1]):
        state = World().state
        for node_id, row in in_order:
            state.tracker_devices.put(node_id, row)
        views.append(queries.removed_tracker_devices(state, "mem"))
    assert views[0] == views[1] != []


@pytest.mark.parametrize(
    ("limit", "value"), [("TRACKER_OFFERS_PER_GROUP_MAX", 1), ("TRACKER_OFFERS_PER_USER_MAX", 0)]
)
def test_offers_are_limited(world: World, monkeypatch: pytest.MonkeyPatch, limit: str, value: int) -> None:
    monkeypatch.setattr(limits, limit, value)
    assert (
        world.no(c.PutTrackerOffer("g", world.peer["two"], RECOVERY, "two")).error
        is Error.TOO_MANY_TRACKER_OFFERS
    )
