"""Edits and new files follow a concurrent move, whichever device publishes first."""

from __future__ import annotations

import errno
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.client.client import TrackerClient
from cluster.client.errors import UnknownOutcome
from peer.paths import conflict_label, conflict_original_path, parent_of, with_ancestors
from peer.sync.planning.moves import Moves, destination_of, detect_moves
from peer.sync.receive.job import UpdateJob
from peer.sync.receive.receiver import Receiver
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fast
from testkit.waiting import eventually, until
from trimaran.reports import SyncState

LABEL = conflict_label("laptop", 0)
directories = st.lists(st.sampled_from("abc"), min_size=1, max_size=3).map(
    lambda names: "/".join(["top", *names])
)
paths = st.builds("{}/{}".format, directories, st.sampled_from("xyz"))
trees = st.dictionaries(paths, st.integers(0, 5), min_size=1)


def moves_between(before: dict[str, int], after: dict[str, int]) -> Moves:
    old, new = (dict.fromkeys(with_ancestors(files)) | files for files in (before, after))
    return detect_moves(
        {path: old[path] for path in old if path not in new},
        {path: new[path] for path in new if path not in old},
    )


@given(st.lists(paths, min_size=1, unique=True), st.sampled_from(["top/new", "top/deep/new"]), st.data())
def test_everything_in_a_moved_directory_follows_it(
    files: list[str], target: str, data: st.DataObject
) -> None:
    parents = sorted(set(with_ancestors(map(parent_of, files))) - {"top"})
    source = data.draw(st.sampled_from(parents))

    def moved(path: str) -> str:
        return path.replace(f"{source}/", f"{target}/")

    before = {path: number for number, path in enumerate(files)}
    moves = moves_between(before, {moved(path): number for path, number in before.items()})
    for path in (*files, *(f"{parent}/added/file" for parent in parents)):
        assert destination_of(path, moves, LABEL) == moved(path)


@given(trees, trees)
def test_moves_lead_from_removed_to_added_paths_in_any_order(
    before: dict[str, int], after: dict[str, int]
) -> None:
    moves = moves_between(before, after)
    assert moves == moves_between(dict(reversed(before.items())), dict(reversed(after.items())))
    old, new = set(with_ancestors(before)), set(with_ancestors(after))
    assert moves.keys() <= old - new
    assert set(moves.values()) <= new - old | {None}
    targets = [moves[path] for path in before if path in moves]
    assert len(targets) == len(set(targets))
    assert all(before.get(source) == after.get(target) for source, target in moves.items() if target)


async def until_version(device: Device, number: int) -> None:
    await eventually(lambda: device.log("boats/work"), lambda versions: len(versions) >= number)


@pytest.mark.parametrize("first", ["mover", "editor"])
@pytest.mark.ci_cases("editor")
async def test_changes_follow_a_concurrent_move(devices: Devices, tmp_path: Path, first: str) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    files = {path: path for path in ("drafts/one", "drafts/two", "drafts/both", "note", "mixed/x", "mixed/y")}
    await ana.sync.add("boats/work", write(anas, files))
    await ben.sync.add("boats/work", bens, exclude=["drafts/private"])
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ana.stop()
    await ben.stop()
    for old, new in {"drafts": "final", "note": "memo", "mixed/x": "left/x", "mixed/y": "right/y"}.items():
        (anas / new).parent.mkdir(exist_ok=True)
        (anas / old).rename(anas / new)
    (anas / "mixed").rmdir()
    write(anas, {"final/both": "ana's"})
    write(bens, dict.fromkeys(("drafts/one", "drafts/both", "drafts/sub/new", "note", "mixed/z"), "ben's"))
    write(bens, {"drafts/private": "diary"})
    early, late = (ana, ben) if first == "mover" else (ben, ana)
    await early.start()
    await until_version(early, 2)
    await late.start(timings=fast(unavailable_seconds=30))  # It must not skip the head.
    await until_version(late, 3)
    await arrives(anas / "final/one", "ben's")
    await arrives(bens / "final/one", "ben's")
    await ana.rollout("boats/work", wait=True, timeout_seconds=30)

    found = read(anas)
    assert read(bens) == {**found, "drafts/private": b"diary"}
    assert not (anas / "drafts").exists()
    conflicts = {
        original: found.pop(path) for path in list(found) if (original := conflict_original_path(path))
    }
    assert {found.pop("final/both"), conflicts.pop("final/both")} == {b"ana's", b"ben's"}
    assert conflicts == {"mixed/z": b"ben's"}
    assert found == {
        **dict.fromkeys(("final/one", "final/sub/new", "memo"), b"ben's"),
        "final/two": b"drafts/two",
        "left/x": b"mixed/x",
        "right/y": b"mixed/y",
    }


async def test_changes_follow_a_move_before_any_event_has_reported_them(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, {"drafts/one": "one", "note": "note"}))
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    # After a laptop wakes, the group's new version can arrive before its own file system events.
    monkeypatch.setattr(ben.internals.engine.sync._watcher, "_dispatch", Mock())
    monkeypatch.setattr(ben.internals.engine.sync.scanner, "catch_up", AsyncMock())
    write(bens, {"drafts/new": "ben's", "note": "ben's"})
    (anas / "drafts").rename(anas / "final")
    (anas / "note").rename(anas / "memo")
    await until(lambda: read(anas) == {"final/one": b"one", "final/new": b"ben's", "memo": b"ben's"})


@pytest.mark.parametrize("change", ["edit", "chmod"])
async def test_a_change_follows_a_move_that_is_undone_after_an_interrupted_update(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, note="note", other="other"))
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.stop()
    if change == "edit":
        write(bens, note="ben's")
    else:
        (bens / "note").chmod(0o755)
    expected = read(bens)
    (anas / "note").rename(anas / "memo")
    await until_version(ana, 2)
    execute = Receiver._execute

    async def fail_the_move(receiver: Receiver, job: UpdateJob, *arguments: Any) -> None:
        if job.version.version == 2:
            (anas / "memo").rename(anas / "note")
            await until_version(ana, 3)
            await ben.history("boats/work")  # This fetches the manifest of the next version.
            raise OSError(errno.EIO, "I/O error")
        await execute(receiver, job, *arguments)

    monkeypatch.setattr(Receiver, "_execute", fail_the_move)
    await ben.start(timings=fast(unavailable_seconds=30))
    await until_version(ana, 4)
    await ana.rollout("boats/work", wait=True, timeout_seconds=30)
    assert read(anas) == read(bens) == expected


async def test_changes_follow_a_move_in_a_version_that_was_skipped(devices: Devices, tmp_path: Path) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, {"drafts/one": "one", "drafts/two": "two"}))
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.stop()
    (anas / "drafts").rename(anas / "final")
    await until_version(ana, 2)
    await ana.stop()
    write(bens, {"drafts/one": "edited", "drafts/new": "new"})
    await ben.start()
    await until_version(ben, 3)
    await ana.start()
    await arrives(anas / "final/new", "new")
    new, one, conflict_copy, two = await ana.file_paths("boats/work")
    assert (new, one, two) == ("final/new", "final/one", "final/two")
    assert conflict_original_path(conflict_copy) == one
    await arrives(anas / conflict_copy, "edited")


@pytest.mark.parametrize("is_published", [False, True])
@pytest.mark.ci_cases("False")
async def test_nobody_waits_for_a_carried_file_that_its_author_has_deleted(
    devices: Devices, tmp_path: Path, is_published: bool
) -> None:
    ana, ben, anas, bens = (
        await devices.add("ana", history_bytes=1 << 20),
        await devices.add("ben"),
        tmp_path / "a",
        tmp_path / "b",
    )
    write(anas, {"drafts/text": "text", "drafts/film": "too large for a snapshot" * 50_000})
    await ana.sync.add("boats/work", anas, allow_mass_deletion=True)
    await ben.sync.add("boats/work", bens, exclude=["drafts/film"])
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ana.stop()
    (bens / "drafts").rename(bens / "final")
    await until_version(ben, 2)
    (anas / "drafts/film").unlink()
    if is_published:  # The deletion skips the move, so the two versions are merged.
        await ben.stop()
        await ana.start()
        await until_version(ana, 3)
        await ben.start()
    else:
        await ana.start(timings=fast(unavailable_seconds=30))
    await arrives(anas / "final/text", "text")
    await eventually(lambda: ana.file_paths("boats/work"), lambda found: found == ["final/text"])


@pytest.mark.parametrize("loses_response", [False, True])
async def test_a_move_carries_the_entries_that_the_mover_lacks(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loses_response: bool
) -> None:
    # The two halves of a rename are one move only if they are seen within this time, which a busy machine needs.
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(settle_seconds=2.0))
    anas, bens = tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, {"drafts/text": "text", "drafts/film": "film"}))
    await ben.sync.add("boats/work", bens, exclude=["drafts/film"])
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    publish = TrackerClient.publish_file

    async def lose_response(*arguments: Any, **options: Any) -> None:
        await publish(*arguments, **options)
        raise UnknownOutcome("No response.")

    if loses_response:
        monkeypatch.setattr(TrackerClient, "publish_file", lose_response)
    (bens / "drafts").rename(bens / "final")
    await arrives(bens / "final/film", "film")  # The pattern does not match its new path.
    assert await ana.file_paths("boats/work") == ["final/film", "final/text"]


async def test_a_file_survives_if_the_group_makes_and_undoes_an_unpublished_move(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", {"old/plan": "plan", "old/notes": "notes"}), tmp_path / "bens"
    await ana.sync.add("boats/work", anas)
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.stop()
    for folder in (anas, bens):
        (folder / "old").rename(folder / "new")
    await until_version(ana, 2)
    write(anas, {"old/notes": "other notes", "step": "1"})
    await until_version(ana, 3)

    # Ben receives two versions before his own move has settled.
    await ben.start(timings=fast(settle_seconds=600))
    await arrives(bens / "step", "1")
    (anas / "new/plan").rename(anas / "old/plan")
    write(anas, step="22")
    await arrives(bens / "step", "22")
    await ben.restart(timings=fast())
    write(bens, step="333")
    await arrives(anas / "step", "333")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert b"plan" in read(bens).values()
