"""`share --replace` does not silently drop work that its directory has never had."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.api.invite_links import InviteLink, new_secret
from state_machine.schema.names import ANY_KEY
from testkit.files import write
from testkit.peers.devices import Devices, fails


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("last_author", ["ana", "ben"])
@pytest.mark.ci_cases("ben-False")
async def test_a_stale_directory_does_not_replace_the_work_of_another_member(
    devices: Devices, tmp_path: Path, is_moved: bool, last_author: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.configure_group(editors="all")
    anas, stale = write(tmp_path / "anas/paper", intro="intro"), tmp_path / "downloads/paper"
    await ana.share(anas)
    await ben.get("boats/paper", stale.parent)
    if is_moved:
        stale = stale.rename(tmp_path / "paper")
    await ana.share(write(anas, results="a week of work"), replace=True)
    if last_author == "ben":
        await ben.get("boats/paper", tmp_path / "fresh")
        await ben.share(write(tmp_path / "fresh/paper", intro="reviewed"), replace=True)

    error = await fails("stale-copy", ben.share(write(stale, intro="by ben"), replace=True))
    assert "--force" in error.hint
    await fails("stale-copy", ben.send_only(stale))
    assert await ana.file_paths("boats/paper") == ["intro", "results"]
    assert "by ana" in (await ben.share(stale, force=True)).warnings[0]


@pytest.mark.parametrize("uses_key", [False, True])
async def test_a_job_publishes_a_fresh_build_from_a_fresh_home(
    devices: Devices, tmp_path: Path, uses_key: bool
) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "app", binary="by hand"))
    key = InviteLink("key", "boats", "https://unused:1", new_secret(), new_secret())
    await devices.trackers.access_key("boats", devices.owner_login, key.secret, write=True)
    login = (ANY_KEY, str(key)) if uses_key else ("ana",)
    for run in range(2):
        job = await devices.sign_in(*login, home=tmp_path / f"home-{run}")
        result = await job.share(write(tmp_path / f"{run}/app", binary=f"build {run}"), "boats", replace=True)
        assert result.version == run + 2
        assert bool(result.warnings) == uses_key
        await job.stop()


async def test_after_the_users_own_rollback_the_first_remedy_keeps_the_fix(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    model = write(tmp_path / "model", weights="good")
    await ana.share(model)
    await ben.get("boats/model", tmp_path / "server")
    await ana.share(write(model, weights="broken"), replace=True)
    await ana.restore("boats/model@1")
    error = await fails("stale-copy", ana.share(write(model, weights="fixed"), replace=True))
    assert error.hint.index("--force") < error.hint.index("trimaran get")
