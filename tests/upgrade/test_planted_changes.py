"""The upgrade test fails if this checkout gets an incompatible change."""

from __future__ import annotations

from pathlib import Path

import pytest

from testkit.upgrades.releases import Installation, Patch, install_checkout
from testkit.upgrades.team import running_team, upgrade_team

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

# Each change works between two devices that both have it. The text is a part of the expected failure.
CHANGES = {
    "stored record": (
        Patch(
            "peer/home/records.py",
            "FolderConfig(FolderOptions, FolderKind, frozen=True, kw_only=True):",
            "FolderConfig(FolderOptions, FolderKind, frozen=True, kw_only=True, rename={'quota_bytes': 'quota'}):\n"
            "    quota_bytes: int = 0",
        ),
        "the upgrade has changed options",
    ),
    "peer protocol": (Patch("peer/swarm/messages.py", 'tag="hello"', 'tag="greeting"'), "waited in vain"),
    "tracker request": (
        Patch(
            "cluster/api/types/peers.py",
            "    leaving: bool = False\n",
            "    leaving: bool = False\n    zone: str = ''\n",
        ),
        "waited in vain|needs newer trackers|rollout",
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_an_incompatible_change_is_found(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, supported: Installation, change: str
) -> None:
    patch, failure = CHANGES[change]
    incompatible = install_checkout(tmp_path_factory.mktemp("planted"), [patch])
    with (
        running_team(tmp_path, supported, has_servers=False) as team,
        pytest.raises(AssertionError, match=failure),
    ):
        upgrade_team(team, incompatible, trackers_first=False)
