"""Synced folders while shares are renamed."""

from __future__ import annotations

import pytest
from deployment import Deployment, Device, read_text, wait_for_text, write_files
from known_bugs import expect, expect_eventually, known_bug

pytestmark = pytest.mark.long


@pytest.fixture
def server(deployment: Deployment) -> Device:
    """A device that mirrors the shares `live` and `next`. The file `origin` in each has the share's first name."""
    ana, server = deployment.owner, deployment.add_member("server")
    for name in ("live", "next"):
        ana.share(write_files(ana.folder / name, {"origin": name}))
    server.sync(mirror=True)
    for name in ("live", "next"):
        wait_for_text(server.synced / name / "origin", name)
        assert ana.try_rollout(name) is None
    return server


@known_bug("the working copy of the removed share blocks the name")
def test_mirror_replaces_a_removed_share_with_the_one_that_takes_its_name(
    deployment: Deployment, server: Device
) -> None:
    deployment.owner.remove("live")
    deployment.owner.rename("next", "live")

    expect_eventually(lambda: read_text(server.synced / "live/origin") == "next", "live has the new content")


@known_bug("the device reports a working copy as current although it could not rename it")
def test_rollout_succeeds_only_if_the_content_is_under_its_name(
    deployment: Deployment, server: Device
) -> None:
    deployment.owner.remove("live")
    deployment.owner.rename("next", "live")
    deployment.wait_until_synced(server)

    error = deployment.owner.try_rollout("live", timeout_seconds=10)

    assert error in (None, "rollout-failed", "timeout")
    expect(error or read_text(server.synced / "live/origin") == "next", "a successful rollout has delivered")


@known_bug("each working copy blocks the rename of the other")
def test_mirror_applies_a_swap_of_names_that_happened_while_it_was_offline(
    deployment: Deployment, server: Device
) -> None:
    server.stop()
    for name, new_name in (("live", "spare"), ("next", "live"), ("spare", "next")):
        deployment.owner.rename(name, new_name)
    server.start()
    deployment.wait_until_synced(server)

    def origins() -> list[str]:
        return [read_text(server.synced / name / "origin") for name in ("live", "next")]

    expect_eventually(lambda: origins() == ["next", "live"], "the contents are swapped", seconds=20)


@pytest.mark.parametrize(
    "is_offline",
    [
        pytest.param(False, id="online"),
        pytest.param(True, id="offline", marks=known_bug("skipped shares are remembered by name")),
    ],
)
def test_sync_from_now_skips_an_older_share_after_its_rename(
    deployment: Deployment, is_offline: bool
) -> None:
    ana, ben = deployment.owner, deployment.add_member("ben")
    ana.share(write_files(ana.folder / "archive", {"old": "terabytes"}))
    ben.sync(from_now=True)
    deployment.wait_until_synced(ben)

    if is_offline:
        ben.stop()
    ana.rename("archive", "archive-2025")
    if is_offline:
        ben.start()
    deployment.wait_until_synced(ben)

    expect(not (ben.synced / "archive-2025").exists(), "the older share is still skipped")
