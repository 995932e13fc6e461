"""Synced folders while shares are renamed."""

from __future__ import annotations

import pytest
from deployment import Deployment, Device, read_text, wait_for_text, write_files

from testkit.processes import wait_until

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


def test_mirror_replaces_a_removed_share_with_the_one_that_takes_its_name(
    deployment: Deployment, server: Device
) -> None:
    deployment.owner.remove("live")
    deployment.owner.rename("next", "live")

    wait_until(lambda: read_text(server.synced / "live/origin") == "next", 40, "live has the new content")


def test_rollout_succeeds_only_if_the_content_is_under_its_name(
    deployment: Deployment, server: Device
) -> None:
    deployment.owner.remove("live")
    deployment.owner.rename("next", "live")
    deployment.wait_until_synced(server)

    error = deployment.owner.try_rollout("live", timeout_seconds=10)

    assert error in (None, "rollout-failed", "timeout")
    assert error or read_text(server.synced / "live/origin") == "next", "a successful rollout has delivered"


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

    wait_until(lambda: origins() == ["next", "live"], 20, "the contents are swapped")


@pytest.mark.parametrize(
    "is_offline",
    [
        pytest.param(False, id="online"),
        pytest.param(True, id="offline"),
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

    assert not (ben.synced / "archive-2025").exists(), "the older share is still skipped"
