"""In a world-writable folder such as /tmp, another user can create a download's staging folder first."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from testkit.files import names, write
from testkit.peers.devices import Devices, fails
from trimaran.errors import TrimaranError

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")


def plant(path: Path, link_to: Path | None = None) -> Path:
    """Create a folder or a symbolic link that another user owns."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(link_to) if link_to else path.mkdir()
    os.lchown(path, 65534, 65534)
    return path


@pytest.fixture
def private(tmp_path: Path) -> Path:
    (tmp_path / "private").mkdir()
    (tmp_path / "private/diary").touch(mode=0o600)
    return tmp_path / "private"


@pytest.mark.parametrize("planted", ["part", "part as link", "target as link"])
async def test_selected_files_change_nothing_elsewhere(
    devices: Devices, tmp_path: Path, private: Path, monkeypatch: pytest.MonkeyPatch, planted: str
) -> None:
    monkeypatch.setattr("peer.home.records.staging_name", lambda *_: ".part")
    (pics := tmp_path / "pics").mkdir()
    (pics / "a.jpg").touch()
    (pics / "b.txt").write_text("b")
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(pics)
    if planted == "part":
        plant(plant(tmp_path / "tmp/.part") / "a.jpg", private / "diary")
    else:
        plant(tmp_path / "tmp" / (".part" if planted == "part as link" else "pics"), private)
    with pytest.raises(
        TrimaranError,
    ) as rejected:
        await ben.get("boats/pics", tmp_path / "tmp", include=("*.jpg",))
    if planted == "part":
        assert rejected.value.code == "target-unwritable" and "another user" in rejected.value.message
    assert [(path.name, path.stat().st_mode & 0o777) for path in private.iterdir()] == [("diary", 0o600)]


async def test_a_link_that_another_user_has_planted_is_not_followed(
    devices: Devices, tmp_path: Path, private: Path
) -> None:
    link = plant(tmp_path / "tmp/work", private)
    link.parent.chmod(0o1777)
    ana = await devices.add("ana")
    await ana.share(write(tmp_path, plan="plan") / "plan")
    await fails("usage", ana.get("boats/plan", link / "below"))
    await fails("usage", ana.sync.add("boats/work", link))
    await fails("usage", ana.share(link))
    (tmp_path / "own").symlink_to("tmp/work")
    await fails("usage", ana.share(tmp_path / "own"))
    await fails("usage", ana.get(f"magnet:?xt=urn:btih:{'1' * 40}", link))
    await fails("usage", ana.call(lambda client: client.send(link, on_ready=print)))
    assert [path.name for path in private.iterdir()] == ["diary"]

    os.lchown(link, os.geteuid(), -1)
    await ana.get("boats/plan", link)
    assert (private / "plan").read_text() == "plan"


async def test_no_old_version_goes_to_another_user(devices: Devices, tmp_path: Path) -> None:
    mark, plan = plant(tmp_path / "tmp/.trimaran"), tmp_path / "plan"
    ana, ben = await devices.add("ana"), await devices.add("ben")
    plan.write_text("first")
    await ana.share(plan)
    await ben.get("boats/plan", mark.parent)
    plan.write_text("second")
    await ana.share(plan, replace=True)
    await fails("foreign-folder", ben.get("boats/plan", mark.parent, replace=True))
    assert (mark.parent / "plan").read_text() == "first"
    assert not names(mark)
    await fails("foreign-folder", ben.sync.add("boats", mark.parent, mode="receive-only"))


async def test_a_file_system_that_reports_a_different_owner_for_every_file_works(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ben = await devices.add("ben")
    monkeypatch.setattr(os, "geteuid", lambda: 5001)
    for _ in range(2):
        await ben.sync.add("boats", tmp_path / "stick", mode="receive-only")
