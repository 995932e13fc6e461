"""The token lifetime of a group. A revocation must outlive all tokens that were issued before it."""

from __future__ import annotations

import pytest
from state_worlds import PEERS, copy_of, list_revocations, run

from state_machine import commands as c
from state_machine import limits, queries
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied
from state_machine.rules.token_lifetime import group_token_lifetime

DAYS_MS = 3 * 86_400_000
EXPIRY_MS = 1_000  # The expiry that a node with short-lived tokens computes.


def ok(machine: StateMachine, *commands: c.AnyCommand) -> None:
    for command in commands:
        assert isinstance(outcome := run(machine, command), Applied), outcome


def share(name: str, manifest: str) -> c.PublishVersion:
    return c.PublishVersion("g", name, "file", 1, 1, 16384, manifest * 64, False, "bob", 0, 0)


def cluster(*, is_founder: bool = True) -> StateMachine:
    machine = StateMachine()
    ok(machine, c.RegisterUser("ann", "hash", 0), c.RegisterUser("bob", "hash", 0))
    ok(machine, c.CreateGroup("g", "ann", 0))
    ok(machine, c.RequestJoin("g", "bob", 0), c.AcceptRequest("g", "bob", "ann", 0))
    ok(machine, c.PutPeer(PEERS[0], "ann", 0, "s1"), c.PutPeer(PEERS[1], "bob", 0, "s1"), share("x", "1"))
    ok(machine, c.ClaimTracker("n1", "ann", is_founder, None))
    return machine


def test_only_a_self_hosted_cluster_defaults_to_three_days() -> None:
    assert group_token_lifetime(cluster().state, "g") == 3 * 86_400
    assert group_token_lifetime(cluster(is_founder=False).state, "g") == 0
    machine = cluster(is_founder=False)
    ok(machine, c.RemoveMember("g", "bob", "ann", 0, EXPIRY_MS))
    assert [revocation.expires_ms for revocation in list_revocations(machine.state, "g")] == [EXPIRY_MS]


@pytest.mark.parametrize("is_lowered", [False, True])
@pytest.mark.parametrize(
    "act",
    [
        c.RemoveMember("g", "bob", "ann", 0, EXPIRY_MS),
        c.LeaveGroup("g", "bob", 0, EXPIRY_MS),
        c.DeleteGroup("g", "ann", 0, EXPIRY_MS),
        c.RemoveFile("g", "x", "ann", 0, EXPIRY_MS),
        c.EndLogin("bob", PEERS[1], "s1", EXPIRY_MS),
        c.RemovePeer(PEERS[1], "bob", 0, EXPIRY_MS),
        c.ChangePassword("bob", "new", 0, token_expiry_ms=EXPIRY_MS),
        c.DisableUser("bob", 0, EXPIRY_MS),
        c.DeleteUser("bob", 0, EXPIRY_MS),
    ],
    ids=lambda act: type(act).__name__,
)
def test_a_revocation_outlives_the_tokens(act: c.AnyCommand, is_lowered: bool) -> None:
    machine = cluster()
    for seconds in (3600, 60) if is_lowered else ():
        ok(machine, c.UpdateGroupSettings("g", "ann", 0, EXPIRY_MS, token_lifetime_seconds=seconds))
    machine = copy_of(machine)
    ok(machine, act, c.Prune(DAYS_MS + EXPIRY_MS))
    assert list_revocations(machine.state, "g")
    ok(machine, c.Prune(DAYS_MS + EXPIRY_MS + 1))
    assert not list_revocations(machine.state, "g")


def test_a_member_cannot_keep_admins_from_removing_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REVOCATIONS_PER_GROUP_MAX", 1)
    machine = cluster()
    ok(machine, share("y", "2"), c.RemoveFile("g", "y", "bob", 0, EXPIRY_MS))
    assert not isinstance(run(machine, c.RemoveFile("g", "x", "bob", 0, EXPIRY_MS)), Applied)
    ok(machine, c.RemoveFile("g", "x", "ann", 0, EXPIRY_MS))


def test_a_revocation_is_acknowledged_only_by_the_peers_user_and_not_in_advance() -> None:
    machine = cluster()
    ok(
        machine,
        c.AcknowledgeRevocations(PEERS[0], "ann", 10**9),
        c.RemoveMember("g", "bob", "ann", 0, EXPIRY_MS),
    )
    (kick,) = list_revocations(machine.state, "g")
    ok(machine, c.AcknowledgeRevocations(PEERS[0], "bob", kick.epoch), c.PutPeer(PEERS[2], "ann", 0, "s2"))
    assert [peer.peer_id for peer in queries.unconfirmed_peers(machine.state, "g", kick)] == [PEERS[0]]
    ok(machine, c.AcknowledgeRevocations(PEERS[0], "ann", kick.epoch))
    assert not queries.unconfirmed_peers(machine.state, "g", kick)


def test_the_token_lifetime_and_the_list_of_peers_have_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = cluster()
    for seconds in (limits.TOKEN_LIFETIME_SECONDS_MIN - 1, limits.TOKEN_LIFETIME_SECONDS_MAX + 1):
        assert not isinstance(
            run(machine, c.UpdateGroupSettings("g", "ann", 0, EXPIRY_MS, token_lifetime_seconds=seconds)),
            Applied,
        )
    monkeypatch.setattr(limits, "UNCONFIRMED_PEERS_MAX", 1)
    ok(machine, c.PutPeer(PEERS[2], "ann", 0, "s2"), c.RemoveMember("g", "bob", "ann", 0, EXPIRY_MS))
    (kick,) = list_revocations(machine.state, "g")
    assert len(queries.unconfirmed_peers(machine.state, "g", kick)) == 1
