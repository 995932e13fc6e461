"""An operator can revoke any access in a saved state before it becomes a new cluster."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from state_worlds import copy_of, derived
from test_state_access_keys import World

from state_machine import commands as c
from state_machine import queries
from state_machine.recovery import begin_new_cluster
from state_machine.restored_access import describe_access, list_access, revoke_access
from state_machine.schema.invites import GroupGrant, Invite
from state_machine.state.rows import Operator


@given(st.data())
def test_any_entries_can_be_revoked_in_any_order(data: st.DataObject) -> None:
    world = World()
    world.key("ci")
    world.key("servers", by="cia")
    world.state.operators.put("a" * 64, Operator("ops", "", 1, 99))
    entries = list_access(world.state)
    assert {entry.partition(":")[0] for entry in entries} == {
        "user",
        "member",
        "device",
        "key",
        "operator",
    }
    revoked = data.draw(st.lists(st.sampled_from(entries)))
    revoke_access(world.state, revoked, 50)
    begin_new_cluster(world.state, "n1", now_ms=99, tokens_end_ms=99)
    assert set(list_access(world.state)) <= set(entries) - set(revoked)
    assert derived(world.state) == derived(copy_of(world.machine).state)


def test_a_group_invite_does_not_survive_a_restore() -> None:
    state, invite = World().state, Invite("b" * 64, GroupGrant("g"), "ann", 1, 99, 1)
    state.invites.put(invite.scope, invite.secret_hash, invite)
    begin_new_cluster(state, "n1", now_ms=99, tokens_end_ms=99)
    assert not state.all_invites("group")


def test_revoking_a_users_only_device_revokes_the_account_password() -> None:
    state = World().state
    password_hash = queries.password_hash(state, "bob")
    (device,) = (entry for entry in list_access(state) if entry.startswith("device:bob/"))
    revoke_access(state, [device], 50)
    assert queries.password_hash(state, "bob") != password_hash


def test_no_signing_key_survives_a_restore() -> None:
    world = World()
    world.ok(c.PutSigningKey("n9-key", "n9", bytes(32), 1))
    begin_new_cluster(world.state, "n1", now_ms=99, tokens_end_ms=99)
    assert not len(world.state.signing_keys)


def test_a_review_shows_owners_roles_and_invites() -> None:
    state, invite = World().state, Invite("b" * 64, GroupGrant("g"), "ann", 1, 99, 1)
    state.invites.put(invite.scope, invite.secret_hash, invite)
    lines = describe_access(state)
    assert {f"member:g/{user} ({member.role})" for user, member in state.human_members("g").items()} <= set(
        lines
    )
    assert "member:g/ann (owner)" in lines
    assert f"invite:group/g/{invite.id} (from ann)" in lines
