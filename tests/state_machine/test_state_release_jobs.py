"""A release job publishes 20 versions a day with an access key, under the real limits and in simulated time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from state_worlds import run
from test_state_access_keys import World

from state_machine import commands as c
from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_1, CLUSTER_VERSION_1_2
from state_machine.errors import Error
from state_machine.limits import DAY_MS, HOUR_MS
from state_machine.outcomes import Applied, RuleRejection
from state_machine.schema.lineage import next_lineage
from state_machine.state.rows import File

VERSIONS_PER_DAY = 20
MINUTE_MS = 60_000
# After a theft, 35 days are enough to outlast the protection of the thief's versions.
DAYS = [pytest.param(35, marks=pytest.mark.slow), pytest.param(365, marks=pytest.mark.long)]


class Share:
    """The folder `model`, which ann has shared, and which all members may edit."""

    def __init__(self, cluster_version: int = CLUSTER_VERSION_1_2) -> None:
        self.world = World()
        self.world.ok(c.RaiseClusterVersion(cluster_version))
        self.now_ms = 0
        self._replaced_ms: dict[
            int, int
        ] = {}  # By version number, for the versions that were shared by hand.
        self.publish("ann", editors="all")

    @property
    def history(self) -> list[File]:
        return self.world.state.history("g", "model")

    def count(self, author: str) -> int:
        return sum(version.shared_by == author for version in self.history)

    def create_key(self, name: str) -> str:
        return self.world.key(name, write=True)

    def revoke_key(self, name: str) -> None:
        self.world.ok(c.RevokeInvite("key", name, "g", "ann", self.now_ms, self.now_ms))

    def try_publish(self, author: str, **fields: Any) -> Error | None:
        """Publish new content, and return the error if it is rejected."""
        head = self.world.state.files.get("g", "model")
        manifest = f"{self.world.state.revision:064x}"
        command = c.PublishVersion(
            "g", "model", "folder", 9, 1, 16384, manifest, True, author, self.now_ms, self.now_ms, **fields
        )
        outcome = run(self.world.machine, command)
        if isinstance(outcome, RuleRejection):
            return outcome.error
        assert isinstance(outcome, Applied)
        if head is not None and not head.is_automatic:
            self._replaced_ms[head.number] = self.now_ms
        self.world.events.clear()
        return None

    def publish(self, author: str, **fields: Any) -> None:
        error = self.try_publish(author, **fields)
        assert error is None, f"day {self.now_ms // DAY_MS}: {Counter(row.shared_by for row in self.history)}"

    def run_job(self, key: str, days: int) -> None:
        """Publish in the evening and in the next morning by turns, so that 24 hours see two days' versions."""
        for _ in range(days):
            day = self.now_ms // DAY_MS + 1
            self.now_ms = day * DAY_MS + (1 if day % 2 else 22) * HOUR_MS
            for _ in range(VERSIONS_PER_DAY):
                self.now_ms += MINUTE_MS
                self.publish(key)
            self.check_protection()

    def check_protection(self) -> None:
        """Assert that every version that was shared by hand, and replaced in the last 30 days, is listed."""
        self._replaced_ms = {
            number: replaced_ms
            for number, replaced_ms in self._replaced_ms.items()
            if self.now_ms - replaced_ms <= 30 * DAY_MS
        }
        assert self._replaced_ms.keys() <= {version.number for version in self.history}


def flood_by_hand(share: Share, key: str) -> None:
    while share.try_publish(key) is None:
        assert share.count(key) <= limits.HISTORY_PER_FILE_AND_KEY_MAX


def flood_automatically(share: Share, key: str) -> None:
    """Publish versions that could be pruned, and that a member's limit would therefore not count."""
    for _ in range(limits.HISTORY_PER_FILE_AND_KEY_MAX + 100):
        share.try_publish(key, is_automatic=True)


def flood_in_exchange(share: Share, key: str) -> None:
    """Exchange automatic versions for protected ones. A publish that prunes a version needs no free space."""
    flood_automatically(share, key)
    for stamp in [version.lineage.stamp for version in share.history if version.is_automatic]:
        share.try_publish(key, redundant_stamps=(stamp,))
    flood_by_hand(share, key)


def flood_and_skip(share: Share, key: str) -> None:
    """Protect automatic versions from pruning, by publishing a version that does not include them."""
    base = share.history[-1].lineage
    flood_automatically(share, key)
    lineage = next_lineage(share.world.state.timelines.current, share.history[-1].lineage, [base])
    share.try_publish(key, is_automatic=True, lineage=lineage)


@pytest.mark.parametrize(
    "days", [pytest.param(55, marks=pytest.mark.slow), pytest.param(365, marks=pytest.mark.long)]
)
def test_a_job_with_one_key_never_fails(days: int) -> None:
    share = Share()
    key = share.create_key("release")
    share.run_job(key, days)
    assert (share.count("ann"), share.count(key)) == (1, limits.HISTORY_PER_FILE_AND_KEY_MAX)


@pytest.mark.parametrize(
    "months", [pytest.param(4, marks=pytest.mark.slow), pytest.param(13, marks=pytest.mark.long)]
)
def test_rotated_keys_neither_fail_nor_displace_the_members(months: int) -> None:
    share = Share()
    for _ in range(months):
        share.run_job(share.create_key("release"), 30)
        share.revoke_key("release")
        share.publish("bob")  # He is an editor, and so may not evict the versions of others.
    assert (share.count("ann"), share.count("bob")) == (1, months)
    assert len(share.history) == 1 + months + limits.KEY_HISTORY_PER_FILE_MAX


@pytest.mark.ci_cases("flood_automatically-35")
@pytest.mark.parametrize("days", DAYS)
@pytest.mark.parametrize("flood", [flood_by_hand, flood_automatically, flood_in_exchange, flood_and_skip])
def test_a_thief_evicts_nothing_protected_and_a_new_key_works(
    flood: Callable[[Share, str], None], days: int
) -> None:
    share = Share()
    # This is the worst case: the protected versions of the job do not count towards the stolen key's limit.
    share.run_job(share.create_key("earlier"), 35)
    stolen = share.create_key("stolen")
    flood(share, stolen)
    assert share.count(stolen) == limits.HISTORY_PER_FILE_AND_KEY_MAX
    share.check_protection()
    share.revoke_key("stolen")
    share.run_job(share.create_key("new"), days)
    assert share.count("ann") == 1


@pytest.mark.parametrize("days", DAYS)
def test_a_thief_who_goes_unnoticed_evicts_few_versions_a_day_and_blocks_no_other_key(days: int) -> None:
    share = Share()
    key, stolen = share.create_key("release"), share.create_key("stolen")
    share.run_job(stolen, 50)
    for _ in range(days):
        before = {version.number for version in share.history}
        flood_by_hand(share, stolen)
        evicted = before - {version.number for version in share.history}
        assert len(evicted) <= limits.KEY_VERSIONS_PER_DAY_MAX
        share.run_job(key, 1)
    assert share.count("ann") == 1


def test_a_thief_evicts_no_automatic_version_of_another_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KEY_HISTORY_PER_FILE_MAX", 8)
    share = Share()
    syncing, stolen = share.create_key("syncing"), share.create_key("stolen")
    for _ in range(6):
        share.publish(syncing, is_automatic=True)
    for is_automatic in (False, True) * 5:
        share.try_publish(stolen, is_automatic=is_automatic)
    assert share.count(syncing) == 6


def test_members_and_keys_do_not_take_each_others_space(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HISTORY_PER_FILE_MAX", 5)
    monkeypatch.setattr(limits, "KEY_HISTORY_PER_FILE_MAX", 8)
    share = Share()
    key = share.create_key("release")
    for _ in range(20):
        share.publish("bob", is_automatic=True)
    for _ in range(8):
        share.publish(key)
    assert share.try_publish(key, is_automatic=True) is Error.HISTORY_FULL
    share.now_ms += 100 * DAY_MS
    for author in ("ann", key, key):
        share.publish(author)
    assert (share.count("ann"), share.count("bob"), share.count(key)) == (2, 3, 8)


def test_a_key_has_the_limits_of_release_1_1_until_all_trackers_are_upgraded() -> None:
    share = Share(CLUSTER_VERSION_1_1)
    key = share.create_key("release")
    flood_by_hand(share, key)
    assert share.count(key) == 200
    share.now_ms += 31 * DAY_MS
    assert [share.try_publish(key) for _ in range(11)] == [None] * 10 + [Error.TOO_MANY_KEY_VERSIONS]
    share.world.ok(c.RaiseClusterVersion(CLUSTER_VERSION_1_2))
    share.publish(key)
    assert share.count(key) == 201
