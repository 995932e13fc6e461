"""A guard asks one question, holds only the paths concerned, and takes one answer."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from peer.patterns import PATTERNS_MAX
from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually, until
from trimaran.reports import Answer, SyncState

SHARE = "boats/work"
PHOTOS = {f"photos/{number}": f"photo {number}" for number in range(12)}


async def sync_pair(devices: Devices, tmp_path: Path, files: Mapping[str, str]) -> tuple[Device, Path, Path]:
    """Return Ana and the folders of Ana and Ben, once Ben has her files."""
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", files), tmp_path / "bens"
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, bens)
    for path, content in files.items():
        await arrives(bens / path, content)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    return ana, anas, bens


async def test_deleting_a_few_files_is_ordinary_work(devices: Devices, tmp_path: Path) -> None:
    _, anas, bens = await sync_pair(devices, tmp_path, {"video": "x" * 100_000, "note": "1"})
    for name in ("video", "note"):
        (anas / name).unlink()
    await until(lambda: not (bens / "video").exists() and not (bens / "note").exists())


@pytest.mark.parametrize("answer", ["delete", "restore"])
async def test_a_mass_deletion_holds_only_its_own_paths(
    devices: Devices, tmp_path: Path, answer: Answer
) -> None:
    files = PHOTOS | {"docs/draft": "draft", "docs/old": "old"}
    ana, anas, bens = await sync_pair(devices, tmp_path, files)
    await ana.stop()
    (anas / "photos").rename(tmp_path / "bin")
    (anas / "docs/draft").rename(anas / "docs/final")
    await ana.start()
    question = await ana.until_asked("mass-deletion", len(PHOTOS) + 1)
    await until(lambda: (bens / "docs/final").exists() and not (bens / "docs/draft").exists())

    # Neither new files nor a restart answer the question, and a later deletion does not join it.
    await ana.stop()
    write(anas / "docs", dict.fromkeys("abcdefghijkl", "new"), old=None)
    await ana.start()
    await until(lambda: (bens / "docs/l").exists() and not (bens / "docs/old").exists())
    assert all((bens / path).exists() for path in PHOTOS)

    await ana.sync.answer(SHARE, answer, question=question.id)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    paths = [folder / path for folder in (anas, bens) for path in PHOTOS]
    await until(lambda: {path.exists() for path in paths} == {answer == "restore"})
    await fails("no-question", ana.sync.answer(SHARE, answer))


async def test_an_answer_about_secrets_covers_only_the_paths_that_were_shown(
    devices: Devices, tmp_path: Path
) -> None:
    ana, anas, bens = await sync_pair(devices, tmp_path, {"a/readme": "a", "b/readme": "b"})
    write(anas, {"a/id_rsa": "for tests"})
    outdated = await ana.until_asked("secrets", 1)
    write(anas, id_rsa="for tests")
    await ana.until_asked("secrets", 2)
    await fails("no-question", ana.sync.answer(SHARE, "share", question=outdated.id))
    await ana.sync.answer(SHARE, "share")
    for path in ("a/id_rsa", "id_rsa"):
        await arrives(bens / path, "for tests")

    write(anas, {"b/id_rsa": "private", "id_dsa": "private"})
    await ana.until_asked("secrets", 2)
    await ana.sync.answer(SHARE, "ignore")
    write(anas, {"b/last": "last"})
    await arrives(bens / "b/last", "last")
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert not (bens / "b/id_rsa").exists() and not (bens / "id_dsa").exists()


async def test_an_answer_leaves_a_pinned_version_alone(devices: Devices, tmp_path: Path) -> None:
    ana, anas, bens = await sync_pair(devices, tmp_path, {"plan/text": "first", "app/code": "code"})
    write(bens, {"plan/text": "second"})
    await arrives(anas / "plan/text", "second")
    await ana.get("boats/work@1", anas, replace=True)
    write(anas, {"app/id_rsa": "private"})
    await ana.until_asked("secrets", 1)
    await ana.sync.answer(SHARE, "ignore")
    await ana.until_skipped("work", "pinned")


@pytest.mark.parametrize("answer", ["ignore", "share"])
async def test_an_answer_covers_any_number_of_paths(devices: Devices, tmp_path: Path, answer: Answer) -> None:
    secrets = {f"sites/[{number}] .env": "PORT=1" for number in range(PATTERNS_MAX + 1)}
    ana, anas = await devices.add("ana"), write(tmp_path / "anas", secrets)
    await ana.sync.add(SHARE, anas)
    await ana.until_asked("secrets", len(secrets))
    await ana.sync.answer(SHARE, answer)
    write(anas, later="later")
    expected = {"later", *secrets} if answer == "share" else {"later"}
    await eventually(lambda: ana.file_paths(SHARE), lambda paths: set(paths) == expected)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
