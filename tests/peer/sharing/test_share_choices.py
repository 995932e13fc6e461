"""A new version keeps the choices of its share, until the user changes them."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from testkit.peers.sessions import Peers, Session, get, ignore
from trimaran.errors import TrimaranError
from trimaran.reports import ShareReport


@pytest.fixture
def course(tmp_path: Path) -> Path:
    (tmp_path / "course").mkdir()
    for name in ("tasks", "solutions"):
        (tmp_path / "course" / name).write_text(name)
    return tmp_path / "course"


async def share(ana: Session, path: Path, name: str | None = None, **options: Any) -> ShareReport:
    return await ana.share(path, "boats", name, replace=True, on_progress=ignore, **options)


@pytest.mark.parametrize("between", ["restart", "copy", "version of another member"])
async def test_all_choices_are_kept(peers: Peers, course: Path, tmp_path: Path, between: str) -> None:
    await peers.account("ben")
    ana, name = await peers.open("ana"), "course" if "member" in between else "maths"
    await share(
        ana, course, name, exclude=("solutions",), allow_secrets=("/.env",), watch=True, dereference=True
    )
    if between == "restart":
        await peers.close(ana)
        ana = await peers.open("ana")
    elif between == "copy":
        await get(ana, name, tmp_path / "check")
        assert [each.path for each in ana.database.copies() if each.is_watched] == [str(course)]
    else:
        await peers.trackers.member("boats", "ana", "promote", peers.owner)
        await share(await peers.add("ben"), shutil.copytree(course, tmp_path / "bens"), name)
        await get(ana, name, tmp_path, replace=True)
    (course / ".env").write_text("new")
    report = await share(ana, course)
    assert (report.name, report.files) == (name, 2)
    assert {"--exclude=solutions", "--allow-secret=/.env", "--dereference"} <= set(report.kept)


async def test_choices_change_only_when_the_user_says_so(peers: Peers, course: Path) -> None:
    ana = await peers.open("ana")
    await share(ana, course, exclude=("solutions",), watch=True)
    assert (await share(ana, course, exclude=("*.tmp",), watch=False)).files == 1
    assert (await share(ana, course)).kept == ("--exclude=solutions", "--exclude=*.tmp")
    assert (await share(ana, course, exclude=("!solutions",))).files == 2


async def test_another_folder_keeps_the_exclusions_and_is_checked_for_secrets(
    peers: Peers, course: Path
) -> None:
    ana = await peers.open("ana")
    await share(ana, course, exclude=("solutions",), allow_secrets=("/.env",))
    moved = course.rename(course.with_name("moved"))
    (moved / ".env").write_text("secret")
    with pytest.raises(TrimaranError):
        await share(ana, moved, "course")
    (moved / ".env").unlink()
    assert (await share(ana, moved, "course")).files == 1
