"""The history of each file in a folder: its retention, its log, and the list of deleted files."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.api import types as t
from peer.manifest import FileEntry, Manifest
from peer.sync.publish.retention import STATES_RETAINED, Retention
from state_machine import limits
from state_machine.schema.lineage import Lineage
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually
from trimaran import Client

SHARE = "boats/work"


def listed(manifest: Manifest, stamp: int) -> t.FileView:
    return t.FileView(
        group="boats",
        name="work",
        kind="folder",
        size_bytes=0,
        pieces=0,
        piece_bytes=0,
        manifest_id=manifest.id,
        seeders=0,
        leechers=0,
        shared_by="ana",
        shared_at="",
        lineage=Lineage(((0, stamp),)),
    )


# Each version writes (True) or deletes (False) some paths.
EDITS = st.dictionaries(st.sampled_from("aaabc"), st.sampled_from([True, True, False]), min_size=1)


@settings(max_examples=50, deadline=None)
@given(st.lists(EDITS, min_size=20, max_size=50), st.sets(st.integers(1, 50), max_size=4))
def test_pruning_all_redundant_versions_keeps_the_promised_states(
    edits: list[dict[str, bool]], unreadable: set[int]
) -> None:
    manifest = Manifest.of("folder", ())
    saved, history = {manifest.id: manifest}, [listed(manifest, 0)]
    retention = Retention(saved.get)
    states: dict[str, list[tuple[int, bool]]] = {path: [] for path in "abc"}
    for stamp, edit in enumerate(edits, 1):
        for path, is_written in edit.items():
            if is_written or manifest.find(path):
                states[path].append((stamp, is_written))
                entry = FileEntry(path, 1, stamp.to_bytes(32)) if is_written else None
                manifest = manifest.edited({path: entry}, ())
        if stamp not in unreadable:
            saved[manifest.id] = manifest
        redundant = retention.redundant_stamps(history)
        history = [version for version in history if version.lineage.stamp not in redundant]
        history.append(listed(manifest, stamp))

    kept = {version.lineage.stamp for version in history}
    for changes in states.values():
        assert kept.issuperset([stamp for stamp, is_written in changes if is_written][-STATES_RETAINED:])
        deletions = [
            (before, stamp) for (before, _), (stamp, is_written) in pairwise(changes) if not is_written
        ]
        assert all(kept.issuperset(pair) for pair in deletions[-STATES_RETAINED:])


def test_a_version_becomes_redundant_when_its_manifest_arrives() -> None:
    manifests = [Manifest.of("folder", [FileEntry("a", 1, stamp.to_bytes(32))]) for stamp in range(10)]
    history = [listed(manifest, stamp) for stamp, manifest in enumerate(manifests)]
    saved: dict[str, Manifest] = {}
    retention = Retention(saved.get)
    assert not retention.redundant_stamps(history)
    saved.update((manifest.id, manifest) for manifest in manifests)
    assert retention.redundant_stamps(history)


async def summaries(device: Device, shared: str) -> list[tuple[int, str]]:
    return [(change.version, change.summary) for change in (await device.history(shared)).changes]


async def test_autosaves_of_one_file_do_not_erase_the_history_of_another(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "AUTOMATIC_VERSIONS_RETAINED", 1)
    monkeypatch.setattr("state_machine.rules.content.history.HOUR_MS", 1 << 60)  # No hour may end.
    ana, work = await devices.add("ana"), write(tmp_path / "work", readme="hello")
    await ana.sync.add(SHARE, work)
    await eventually(lambda: ana.ls("boats"), bool)

    async def save(path: str, text: str) -> None:
        before = (await ana.log(SHARE))[-1].version
        (write(tmp_path, saved=text) / "saved").replace(work / path)
        await eventually(lambda: ana.log(SHARE), lambda log: log[-1].version > before and log[-1].seeders)

    await save("contract", "agreed")
    await save("contract", "mistake")
    for number in range(STATES_RETAINED + 2):
        await save("draft", f"autosave {number}")

    assert await summaries(ana, f"{SHARE}/contract") == [
        (2, "ana added contract"),
        (3, "ana edited contract"),
    ]
    assert 4 not in dict(await summaries(ana, SHARE))
    await ana.restore(f"{SHARE}@2/contract")
    await arrives(work / "contract", "agreed")


async def test_a_restore_is_named_as_such_whatever_its_message(devices: Devices, tmp_path: Path) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", plan="one", todo="one")
    await ana.share(work)
    await ana.get(SHARE, tmp_path / "first")
    await ana.share(write(work, plan="two", todo="two"), replace=True, message="Restore version 1")
    await ana.restore(f"{SHARE}@1/plan", message="undo the plan")
    await ana.restore(f"{SHARE}@2", message="undo that")
    assert (await summaries(ana, SHARE))[1:] == [
        (2, "ana edited plan, todo"),
        (3, "ana restored plan"),
        (4, "ana restored plan"),
    ]


async def test_a_member_without_the_folder_sees_who_changed_and_deleted_what(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, cleo = [await devices.add(user) for user in ("ana", "ben", "cleo")]
    await devices.promote("ben")
    files = {"brief": "one", "budget": "100", "raw/a": "aa", "raw/b": "bb", "readme": "hi", "todo": "sail"}
    await ana.share(write(tmp_path / "anas/work", files))
    await ben.get(SHARE, tmp_path / "bens")
    await ben.share(work := write(tmp_path / "bens/work", brief="longer"), replace=True)
    (work / "raw").rename(tmp_path / "raw")
    (work / "todo").rename(work / "done")
    await ben.share(write(work, budget=None), replace=True)
    await ben.log(SHARE)  # This announces what is left of the earlier versions.

    assert await summaries(cleo, SHARE) == [
        (1, "ana shared work"),
        (2, "ben edited brief"),
        (3, "ben deleted budget, raw (3 files); renamed todo to done"),
    ]
    changes = (await ben.history(f"{SHARE}/brief")).changes
    assert [(change.changed_by, change.size_bytes, change.available) for change in changes] == [
        ("ana", 3, "yes"),
        ("ben", 6, "yes"),
    ]
    second = (await cleo.history(SHARE)).changes[1]
    assert second.available == ("yes" if second.seeders else "maybe")
    deleted = (await cleo.files.deleted_from(SHARE)).files
    assert [(file.path, file.size_bytes, file.removed_by) for file in deleted] == [
        ("budget", 3, "ben"),
        ("raw", 4, "ben"),
    ]

    await ben.restore(f"{SHARE}@{deleted[1].version}/raw")
    assert "raw/b" in await cleo.file_paths(SHARE)
    assert [file.path for file in (await cleo.files.deleted_from(SHARE)).files] == ["budget"]

    await ben.rm(f"{SHARE}@2")
    assert await summaries(cleo, f"{SHARE}/brief") == [(1, "ana added brief"), (3, "someone edited brief")]


async def test_the_log_says_when_a_file_is_too_large_for_the_history(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana", history_bytes=100_000)
    await ana.sync.add(SHARE, write(tmp_path / "work", video=bytes(60_000), brief="small"))
    for shared in (SHARE, f"{SHARE}/video"):
        [warning] = (await ana.history(shared)).warnings
        assert "too large" in warning
    assert not (await ana.history(f"{SHARE}/brief")).warnings


async def test_restoring_a_file_needs_no_other_file_of_a_synced_folder(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = write(tmp_path / "anas", brief="agreed", film="only on Ana's laptop"), tmp_path / "bens"
    await ana.sync.add(SHARE, anas)
    await eventually(lambda: ben.ls("boats"), bool)
    await ben.sync.add(SHARE, bens, exclude=["film"])
    await arrives(bens / "brief", "agreed")
    write(anas, brief="a mistake")
    await arrives(bens / "brief", "a mistake")
    await ana.stop()
    await ben.restore(f"{SHARE}@1/brief")
    await arrives(bens / "brief", "agreed")


async def test_the_history_of_a_path_follows_renames(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    work = write(tmp_path / "work", {"docs/plan": "first", "docs/budget": "100"})
    await ana.share(work)
    await ben.get(SHARE, tmp_path / "bens")
    await ana.share(write(work, {"docs/plan": "second"}), replace=True)
    for old, new in (("docs/plan", "docs/final"), ("docs", "manual")):
        (work / old).rename(work / new)
        await ana.share(work, replace=True)
    assert await summaries(ana, f"{SHARE}/manual/final") == [
        (1, "ana added docs/plan"),
        (2, "ana edited docs/plan"),
        (3, "ana renamed docs/plan to docs/final"),
        (4, "ana renamed docs/final to manual/final"),
    ]
    assert (await summaries(ana, f"{SHARE}/manual"))[-1] == (4, "ana renamed docs to manual")

    await fails("not-found", ana.restore(f"{SHARE}/manual/budget", previous=True))
    await ana.restore(f"{SHARE}/manual/final", previous=True)
    await ana.get(SHARE, tmp_path, replace=True)
    assert read(work) == {"manual/final": b"first", "manual/budget": b"100"}


async def test_restoring_a_path_uses_its_own_history_and_keeps_newer_files(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    work = write(tmp_path / "work", {"brief": "agreed", "budget": "100", "notes/old": "old"})
    await ana.share(work)
    await ben.get(SHARE, tmp_path / "bens")
    await ana.share(write(work, {"brief": "mistake", "budget": None, "notes/old": None}), replace=True)
    await ana.share(write(work, {"notes/new": "new"}), replace=True)
    assert await summaries(ana, f"{SHARE}/notes") == [
        (1, "ana added notes/old"),
        (2, "ana deleted notes/old"),
        (3, "ana added notes/new"),
    ]

    await fails("usage", ana.restore(f"{SHARE}/brief"))
    await ana.restore(f"{SHARE}/brief", previous=True)
    await ana.restore(f"{SHARE}/budget")
    await ana.restore(f"{SHARE}@1/notes")
    await ana.get(SHARE, tmp_path, replace=True)
    assert read(work) == {"brief": b"agreed", "budget": b"100", "notes/old": b"old", "notes/new": b"new"}


async def test_a_restore_finds_each_file_in_any_seeded_version_under_any_name(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, cat = (
        await devices.add("ana", history_bytes=1),
        await devices.add("ben"),
        await devices.add("cat"),
    )
    work = write(tmp_path / "work", plan="monday", other="stays")
    await ana.share(work)
    await ben.get(f"{SHARE}@1", tmp_path / "bens")
    await ana.share(write(work, {"plan": None, "docs/budget": "100"}), replace=True)
    await cat.get(f"{SHARE}@2", tmp_path / "cats")
    await ana.share(write(work, {"docs/agenda": "monday"}), replace=True)
    await ana.share(write(work, {"docs/agenda": None, "docs/budget": None}), replace=True)
    await eventually(
        lambda: ana.log(SHARE), lambda versions: [version.seeders for version in versions] == [1, 1, 0, 1]
    )

    await ana.restore(f"{SHARE}@3/docs")
    await ana.get(SHARE, tmp_path, replace=True)
    assert read(work) == {"docs/agenda": b"monday", "docs/budget": b"100", "other": b"stays"}


async def test_an_unavailable_file_is_named_and_does_not_keep_the_others_deleted(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana", history_bytes=1, timings=fast(give_up_seconds=5, restore_wait_seconds=5))
    ben = await devices.add("ben")
    work = write(tmp_path / "work", other="stays")
    await ana.share(work)
    await ana.share(write(work, {"docs/plan": "monday", "docs/budget": "100"}), replace=True)
    await ben.get(f"{SHARE}@2/docs/plan", tmp_path / "bens")
    (work / "docs").rename(tmp_path / "dragged")
    await ana.share(work, replace=True)

    command = [sys.executable, "-m", "trimaran", "restore", f"{SHARE}/docs", "--home", str(ana.home)]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert result.returncode == 7, result.stderr
    assert "The content of docs/budget is gone" in result.stderr
    await ana.get(SHARE, tmp_path, replace=True)
    assert read(work) == {"docs/plan": b"monday", "other": b"stays"}

    error = await fails("content-gone", ana.restore(f"{SHARE}/docs/budget"))
    assert error.message == "The content of docs/budget is gone: no device has it. Nothing was restored."
    assert "@1" not in error.hint  # That version is seeded, but does not have the file.


FIRST_COMMANDS: dict[str, Callable[[Client], object]] = {
    "rm": lambda client: client.rm("other/work/a"),
    "log": lambda client: client.log("other/work"),
    "restore a version": lambda client: client.restore("other/work@1"),
    "restore a file": lambda client: client.restore("other/work@1/a"),
    "diff": lambda client: client.diff("other/work@1"),
    "deleted": lambda client: client.files.deleted_from("other/work"),
}


@pytest.mark.ci_cases("rm", "log")
@pytest.mark.parametrize("command", FIRST_COMMANDS)
async def test_a_command_on_the_history_can_be_the_first_in_a_group(
    devices: Devices, tmp_path: Path, command: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.call(lambda client: client.groups.create("other"))
    await ben.call(lambda client: client.groups.join("other"))
    await ana.call(lambda client: client.members.accept("other", "ben"))
    work = write(tmp_path / "work", {"a": "first", "b": "first"})
    await ana.call(lambda client: client.share(work, "other"))
    write(work, {"a": "second"})
    await ana.call(lambda client: client.share(work, "other", replace=True))
    await ana.call(lambda client: client.sync.editors("other/work", "all"))
    assert await ben.call(FIRST_COMMANDS[command]) is not None
