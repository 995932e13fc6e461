"""The sync status of devices in the replicated state, and the rollout that is computed from it."""

from __future__ import annotations

import pytest
from state_worlds import run
from test_state_replicas import M0, M1, Fleet

from state_machine import commands as c
from state_machine import limits
from state_machine.errors import Code
from state_machine.rollout import is_list_full, sync_statuses
from state_machine.schema.sync_reports import SyncNote, SyncReport, SyncSpan
from testkit.invites import access_key, key_user_of
from testkit.logins import peer_id


class Mirrors(Fleet):
    def put(self, user: str, *notes: SyncNote, group: str = "g") -> c.PutSyncReport:
        now = self.state.revision
        return c.PutSyncReport(group, self.peer[user], SyncReport(now, notes), now, user)

    def stand(self, number: int, name: str = "f") -> list[str]:
        version = self.state.version("g", name, number)
        return [sync_status for _, sync_status, _ in sync_statuses(self.state, "g", name, version)]

    def code(self, command: c.AnyCommand) -> Code:
        return run(self.machine, command).describe().code


@pytest.fixture
def fleet() -> Mirrors:
    return Mirrors()


def test_a_mirror_of_a_tag_counts_only_for_the_version_that_the_tag_names(fleet: Mirrors) -> None:
    def followers() -> list[str]:
        version = fleet.state.version("g", "f", fleet.state.files.get("g", "f").tag("stable").number)
        return [status for _, status, _ in sync_statuses(fleet.state, "g", "f", version, tag="stable")]

    notes = SyncNote("f", "unwanted"), SyncNote("f", "done", tag="stable")
    fleet.replace(M1)
    fleet.ok(c.SetTag("g", "f", "stable", 2, 0, "mem"))
    fleet.ok(fleet.put("two", *notes))
    assert (fleet.stand(1), fleet.stand(2), followers()) == (["done"], ["done"], ["done"])
    fleet.ok(c.SetTag("g", "f", "stable", 1, 2, "mem"))
    assert (fleet.stand(2), followers()) == (["unwanted"], ["fetching"])
    fleet.ok(fleet.put("two"))
    assert followers() == ["unwanted"]
    many = [SyncNote("f", "done", tag=f"t{index}") for index in range(limits.SYNC_TAG_NOTES_MAX + 1)]
    fleet.ok(fleet.put("two", *many[1:]))
    assert fleet.code(fleet.put("two", *many)) == Code.INVALID


def test_done_needs_the_report_and_the_lease(fleet: Mirrors) -> None:
    fleet.ok(fleet.put("two"))
    assert fleet.stand(1) == ["done"], "there may be no room for its holding"
    fetches = c.Announcement(fleet.peer["two"], "two", (), (c.SwarmUpdate("g", "f", M0, False),), False)
    fleet.ok(c.AnnouncePeers((fetches,), 9))
    assert fleet.stand(1) == ["done"], "only the device knows whether it has all that it wants"
    fleet.has("two", M0)
    assert fleet.stand(1) == ["done"]
    fleet.replace(M1)
    fleet.has("two", M0, M1)
    assert (fleet.stand(1), fleet.stand(2)) == (["done"], ["fetching"])
    delayed = fleet.put("two")
    fleet.ok(fleet.put("two", SyncNote("f", "failed", "reason")))
    assert fleet.ok(delayed) is False
    assert fleet.stand(2) == ["failed"]
    fleet.ok(fleet.put("two"))
    # The content is the same as before, but the device has not processed this version yet.
    fleet.replace(M0)
    assert (fleet.stand(2), fleet.stand(3)) == (["done"], ["fetching"])
    fleet.ok(c.RenameFile("g", "f", "new", "mem", 9))
    assert fleet.stand(2, "new") == ["fetching"]
    fleet.ok(fleet.put("two"))
    fleet.off("two")
    assert fleet.stand(3, "new") == ["offline"]


def test_a_sync_status_is_removed_with_its_membership_or_group(fleet: Mirrors) -> None:
    for user in ("two", "adm"):
        fleet.ok(fleet.put(user))
    fleet.ok(c.RemoveMember("g", "two", "own", 9, 99))
    assert list(fleet.state.sync_reports.rows("g")) == [fleet.peer["adm"]]
    assert fleet.code(fleet.put("two")) == Code.DENIED
    fleet.ok(c.DeleteGroup("g", "own", 9, 99))
    assert len(fleet.state.sync_reports) == 0


def test_the_syncing_devices_of_a_key_are_removed_with_the_key(fleet: Mirrors) -> None:
    user, peer = (
        key_user_of(fleet.ok(access_key("g", "ci", "7" * 64, False, 0, "own", 9))),
        peer_id("server"),
    )
    fleet.ok(c.PutKeyPeer(peer_id=peer, user=user, name="server", at_ms=9))
    fleet.ok(c.PutSyncReport("g", peer, SyncReport(1), 1, user))
    assert fleet.stand(1) == ["offline"]
    fleet.ok(c.RevokeInvite("key", "ci", "g", actor="own", at_ms=9, token_expiry_ms=99))
    assert fleet.stand(1) == []
    fleet.ok(c.RemoveKeyPeers((peer,), 9))
    assert len(fleet.state.sync_reports) == 0


def test_a_device_reports_only_its_own_status_and_within_limits(
    fleet: Mirrors, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert fleet.code(c.PutSyncReport("g", fleet.peer["two"], None, 999, "adm")) == Code.DENIED
    assert fleet.code(c.PutSyncReport("g", fleet.peer["two"], SyncReport(10**9), 1, "two")) == Code.INVALID
    for why in ("\x1b[2J", "x" * 201):
        assert fleet.code(fleet.put("two", SyncNote("f", "failed", why))) == Code.INVALID
    assert fleet.code(fleet.put("two", SyncNote("..", "failed", ""))) == Code.INVALID
    many = [SyncNote("f", "failed", "")] * (limits.SYNC_NOTES_MAX + 1)
    assert fleet.code(fleet.put("two", *many)) == Code.INVALID
    spans = (SyncSpan(1, 1, "done"),) * (limits.SYNC_SPANS_MAX + 1)
    assert (
        fleet.code(c.PutSyncReport("g", fleet.peer["two"], SyncReport(1, spans=spans), 1, "two"))
        == Code.INVALID
    )
    for long in (
        [SyncNote("f", "failed", "\U0001f600" * 200)] * 6,
        [SyncNote("f" * (limits.SYNC_NOTES_BYTES_MAX + 1), "done", "")],
    ):
        assert fleet.code(fleet.put("two", *long)) == Code.INVALID
    monkeypatch.setattr(limits, "SYNCING_PEERS_PER_GROUP_MAX", 1)
    monkeypatch.setattr(limits, "SYNCED_GROUPS_PER_PEER_MAX", 1)
    for _ in range(2):
        fleet.ok(fleet.put("two"))
    assert fleet.code(fleet.put("adm")) == Code.OVER_LIMIT
    assert is_list_full(fleet.state, "g")
    fleet.ok(c.CreateGroup("other", "two", 9))
    assert fleet.code(fleet.put("two", group="other")) == Code.OVER_LIMIT
