"""The guards that keep a replica from deleting too early. Each assertion fails without one of them."""

from __future__ import annotations

import time
from typing import Any

import pytest
from msgspec.structs import replace

from cluster.api import types as t
from cluster.client.client import TrackerClient
from peer.replica.directory import SHARES
from peer.replica.rules import (
    EvictionStep,
    LocalShareState,
    StoredVersion,
    StoreVersions,
    next_replica_action,
)
from peer.version_fates import is_orphaned
from testkit.files import write
from testkit.peers.replicas import DAY_MS, DAY_SECONDS, Crew, stored_contents
from testkit.waiting import until


def version(number: int) -> t.FileView:
    return t.FileView(
        group="g", name="f", kind="file", size_bytes=1, pieces=1, piece_bytes=16384,
        manifest_id=f"m{number}", seeders=1, leechers=0, shared_by="ana", shared_at="", version=number,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("assignment", "held", "expected"),
    [
        ({}, {}, EvictionStep.DELETE),
        ({"first": 1}, {}, EvictionStep.RELEASE),
        ({"over_replicated": False}, {}, None),
        ({"under_replicated": 1}, {}, None),
        ({}, {"has_orphans": True}, None),
        ({}, {"whole": {"m1", "m2"}}, None),  # This peer has not announced version 1 yet.
        ({}, {"was_whole": {"m1"}}, None),  # This peer has the intact parts of version 1.
    ],
)
def test_a_replica_releases_only_what_others_hold(
    assignment: dict[str, Any], held: dict[str, Any], expected: EvictionStep | None
) -> None:
    over_replicated = t.AssignmentView(
        name="f",
        versions=[version(1), version(2)],
        first=None,
        under_replicated=None,
        over_replicated=True,
        covered=[2],
    )
    released = LocalShareState(exists=True, whole={"m2"}, is_released=True)
    decision = next_replica_action(replace(over_replicated, **assignment), replace(released, **held))
    assert (decision if isinstance(decision, EvictionStep) else None) is expected


def test_a_replica_fetches_tagged_versions_before_other_earlier_ones() -> None:
    versions = [version(1), version(2), version(3), replace(version(4), tags={"v1": 1})]
    assignment = t.AssignmentView(
        name="f", versions=versions, first=None, under_replicated=1, over_replicated=False, covered=[]
    )
    decision = next_replica_action(assignment, LocalShareState())
    assert isinstance(decision, StoreVersions)
    assert [missing.version for missing in decision.missing] == [4, 1, 3, 2]


@pytest.mark.parametrize("change", [{"is_orphaned": True}, {"era": 1}, {"revision": 11}, {"number": 3}])
def test_an_unlisted_version_counts_as_withdrawn_only_if_the_trackers_must_know_it(
    change: dict[str, Any],
) -> None:
    answer = t.AssignmentsResponse(
        assignments=[], answered=0, era=0, patience_seconds=1, silence_seconds=1, revision=10
    )
    withdrawn = StoredVersion(version_id=1, number=1, manifest_id="m1", era=0, revision=10)
    assert not is_orphaned(withdrawn, version(2), answer)
    assert is_orphaned(replace(withdrawn, **change), version(2), answer)


async def test_a_released_file_is_retained_for_a_day_and_ten_minutes_of_uptime(crew: Crew) -> None:
    folder = await crew.released_by_ben()
    await crew.reconcile("ben")
    before = set(stored_contents(folder))

    async def stays() -> bool:
        await crew.reconcile("ben")
        return set(stored_contents(folder)) == before

    crew.advance_clock("ben", 3600)
    assert await stays(), "the day is not over"

    await crew["cho"].stop()
    await crew.reconcile("ben")
    crew.advance_clock("ben", 2 * DAY_SECONDS)
    await (await crew.start("cho")).log("boats/model")  # This sends her announcements first.
    assert await stays(), "the other replica was off"

    away = (folder / ".trimaran/replica").rename(crew.directory / "away")
    await crew.reconcile("ben")
    crew.advance_clock("ben", 3600)
    away.rename(folder / ".trimaran/replica")
    assert await stays(), "its rounds have failed"

    await crew.set_replication_factor(2)
    await until(lambda: (folder / "model").exists(), what="a new claim ends the release")


async def test_a_release_that_is_rejected_releases_nothing(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = await crew.add_replica("ben")
    await crew.add_replica("cho")
    await crew.share(write(crew.directory / "model", notes=b"1"))

    async def reject(*_: object) -> t.ClaimsResponse:
        """This happens when another replica released the file first."""
        return t.ClaimsResponse(claimed=[], released=[])

    monkeypatch.setattr(TrackerClient, "change_claims", reject)
    async with crew.suspended("cho"):
        await crew.set_replication_factor(1)
        await crew.reconcile("ben")
        assert (folder / "model").exists()


async def test_the_30_days_of_a_removed_file_are_never_cut_short(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = await crew.add_replica("ben")
    snapshot = crew.snapshot()
    await crew.share(write(crew.directory / "model", notes=b"1"))
    engine = crew["ben"].internals.engine

    async def stays(trackers_days: int = 0) -> bool:
        """Advance the trackers' clock by this much."""
        monkeypatch.setattr(
            engine.agent.clock, "tracker_time_seconds", lambda: time.time() + trackers_days * DAY_SECONDS
        )
        await crew.reconcile("ben")
        return stored_contents(folder) == [b"1"]

    await crew["ana"].rm("boats/model")
    await crew.reconcile("ben")
    crew.advance_clock("ben", 29 * DAY_SECONDS)
    await crew["ana"].restore("boats/model")
    await crew.until_replicated("model", 1)

    assert await stays(-31)
    await crew["ana"].rm("boats/model")
    assert await stays(-31)
    crew.backdate_removals(31 * DAY_MS)
    crew.advance_clock("ben", 2 * DAY_SECONDS)
    assert await stays(), "they begin anew with each removal, by the later of the two clocks"
    assert await stays(31), "one clock is ahead"

    assert await stays()
    crew.trackers.restore(snapshot)
    await crew.reconcile("ben")
    crew.advance_clock("ben", 31 * DAY_SECONDS)
    assert await stays(), "the trackers have forgotten it"


async def test_a_withdrawal_spares_other_versions_and_a_purge_spares_local_changes(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    model = crew.directory / "model"
    await crew.share(write(model, common=b"common", notes=b"1"))
    await crew.share(write(model, notes=b"2"))
    await crew.share(write(model, common=None, notes=b"3"))
    await crew["ana"].rm("boats/model@1")

    async def is_emptied() -> bool:
        await crew["ben"].trash.empty()
        return b"1" not in stored_contents(folder)

    await until(is_emptied)
    assert stored_contents(folder) == [b"2", b"3", b"common"]

    notes = folder / "model/notes"
    notes.chmod(0o644)
    notes.write_bytes(b"edited here")
    await crew["ana"].unshare("boats/model", force=True)
    await crew["ana"].rm("boats/model")
    await crew["ana"].purge("boats/model")
    await crew.reconcile("ben")
    assert stored_contents(folder) == [b"edited here"]


async def test_a_withdrawn_version_outlives_the_deletion_of_its_share(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share(model := write(crew.directory / "model", notes=b"1"))
    await crew["ben"].stop()
    await crew.share(write(model, notes=b"2"), wait=False)
    await crew["ana"].unshare("boats/model", force=True)
    await crew["ana"].rm("boats/model@1")
    await crew.start("ben")
    await crew.reconcile("ben")
    await crew["ana"].rm("boats/model")
    await crew.reconcile("ben")
    assert stored_contents(folder) == [b"1"]


async def test_a_reverted_version_survives_the_withdrawal_of_its_original(crew: Crew) -> None:
    await crew.add_replica("ben")
    first, _ = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    await crew.devices.promote("ben")
    async with crew.suspended("ben"):
        await crew["ben"].restore("boats/model@1")
        await crew["ben"].rm("boats/model@1")
    await crew.reconcile("ben")
    await crew.until_replicated("model", 1, 1)
    assert await crew.fetch("model") == first


async def test_a_corrupt_manifest_neither_loses_objects_nor_stops_the_replica(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share(model := write(crew.directory / "model", common=b"common", notes=b"1"))
    second = await crew.share(write(model, notes=b"2"))
    await crew["ana"].unshare("boats/model")
    await crew["ben"].stop()
    await crew["ana"].rm("boats/model@1")
    for root in (folder, crew["ben"].home):
        next(root.rglob(second.manifest_id)).write_bytes(b"corrupt")
    await crew.start("ben")
    await crew.reconcile("ben")
    await crew["ben"].trash.empty()
    assert b"common" in [path.read_bytes() for path in (folder / SHARES).glob("*/*/*")]
    assert (await crew.report("ben")).reason_code == ""
    await crew.share(model)  # This offers version 2 again, and waits until the replica has repaired it.


async def test_a_new_group_with_the_same_name_cannot_delete_the_files(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share(write(crew.directory / "model", notes=b"1"))
    await crew["ana"].call(lambda client: client.groups.delete("boats"))
    await crew.until_reason("ben", "access-lost")
    await crew["ben"].call(lambda client: client.groups.create("boats"))
    await crew.until_reason("ben", "group-replaced")
    assert (folder / "model/notes").exists()
