"""A folder may be larger than the disk: `sync.free`, `sync.keep`, the question about space, and `space`."""

from __future__ import annotations

import os
import shutil
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from state_machine.schema.names import ANY_KEY
from testkit.files import arrives, mounted_disk, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually, until
from trimaran.reports import Freed, SyncState

MIB = 1 << 20
DISK_MEGABYTES = 20
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="it needs root")


@dataclass
class Team:
    ana: Device
    ben: Device
    anas: Path
    bens: Path

    async def start(self, files: dict[str, str | bytes], **options: object) -> None:
        write(self.anas, files)
        await self.ana.sync.add("boats/work", self.anas)
        await self.ana.sync.wait()
        await self.ben.sync.add("boats/work", self.bens, **options)  # type: ignore[arg-type]

    async def asked_about(self, *names: str) -> dict[str, str]:
        """Wait until Ben's only question names these paths in this order, and return its answers."""
        paths = [str(self.bens / name) for name in names]
        report = await self.ben.until_sync(
            lambda report: [asked.paths for asked in report.questions] == [paths]
        )
        assert (report.sync_state, report.questions[0].kind) == (SyncState.NEEDS_ANSWER, "no-space")
        return dict(report.questions[0].answers.items())


@pytest.fixture
async def team(devices: Devices, tmp_path: Path) -> Team:
    return Team(
        await devices.add("ana"), await devices.add("ben"), tmp_path / "anas/work", tmp_path / "bens/work"
    )


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """Put Ben's folder on a small disk."""
    with mounted_disk(tmp_path / "bens", DISK_MEGABYTES) as mounted:
        yield mounted


def megabytes(count: int) -> bytes:
    return os.urandom(count * MIB)


async def test_a_part_of_a_freed_directory_comes_back_without_its_siblings_or_private_files(
    team: Team,
) -> None:
    files: dict[str, str | bytes] = {
        "raw/a/1": "1",
        "raw/a/2": "2",
        "raw/café [b]/3": "3",
        "raw/top": "4",
        "notes": "5",
    }
    await team.start(files)
    await team.ben.sync.wait()
    assert (await team.ben.sync.free(team.bens / "raw")).staying == []
    assert read(team.bens) == {"notes": b"5"}
    write(team.bens, {"raw/diary": "private"})

    await team.ben.sync.keep(team.bens / unicodedata.normalize("NFD", "raw/café [b]"))
    assert read(team.bens).keys() == {"notes", "raw/diary", "raw/café [b]/3"}
    write(team.bens, {"raw/café [b]/3": "by ben"})
    await arrives(team.anas / "raw/café [b]/3", "by ben")

    assert await team.ben.sync.keep(team.bens) == [str(team.bens / "raw/diary")]
    write(team.bens, notes="last")
    await arrives(team.anas / "notes", "last")
    assert read(team.anas).keys() == files.keys() == read(team.bens).keys() - {"raw/diary"}


async def test_freeing_checks_the_path_and_the_last_copy(team: Team, tmp_path: Path) -> None:
    await team.start({"raw/a": "1", "raw/b.iso": "2", "notes": "3"}, exclude=["*.iso"])
    await team.ben.sync.wait()
    await fails("not-synced", team.ben.sync.free(tmp_path))
    await fails("no-such-path", team.ben.sync.free(team.bens / "rwa"))
    await fails("not-selected", team.ben.sync.keep(team.bens / "raw/b.iso"))
    await fails("last-copy", team.ana.sync.free(team.anas / "raw"))
    assert len(read(team.anas)) == 3

    (link := tmp_path / "link").symlink_to(team.bens)
    await team.ben.sync.free(link / "raw/..")
    assert read(team.bens) == {}
    write(team.anas, new="4")
    await arrives(team.bens / "new", "4")
    assert len(read(team.anas)) == 4
    await team.ana.stop()
    await team.ben.restart(timings=fast(give_up_seconds=1))
    assert "has not arrived" in (await fails("no-peers", team.ben.sync.keep(team.bens / "notes"))).message


@needs_root
async def test_a_first_download_that_does_not_fit_asks_and_takes_the_chosen_part(
    team: Team, disk: Path
) -> None:
    large = {"a/1": megabytes(12), "b/x/1": megabytes(5), "b/y/1": megabytes(4), "c/1": megabytes(8)}
    await team.start({**large, "notes/plan": "plan"})
    assert list(await team.asked_about("a", "b", "c")) == ["free"]
    await fails("no-space", team.ben.sync.answer("boats/work", "keep"))
    assert read(team.bens) == {"notes/plan": b"plan"}
    assert "sync list" in (await fails("no-space", team.ben.sync.wait())).hint

    await team.ben.sync.keep(team.bens / "a")
    assert "do not fit" in (await fails("no-space", team.ben.sync.keep(team.bens / "c"))).message
    await team.ben.sync.keep(team.bens / "b/y")
    await team.asked_about("c", "b/x")
    write(team.bens, {"notes/plan": "by ben"})
    write(team.anas, {"memos/new": "by ana"})
    await arrives(team.anas / "notes/plan", "by ben")
    await arrives(team.bens / "memos/new", "by ana")
    assert "sync free" in (await team.ben.sync.list())[0].advice

    await team.ben.restart()
    await team.asked_about("c", "b/x")
    assert (await team.ben.sync.answer("boats/work", "free")).questions == []
    await team.ben.sync.wait()
    assert read(team.bens).keys() == {"a/1", "b/y/1", "notes/plan", "memos/new"}
    assert large.items() <= read(team.anas).items()


@needs_root
async def test_a_new_version_updates_what_is_here_and_asks_about_the_rest(team: Team, disk: Path) -> None:
    await team.start({"raw/old": megabytes(1)})
    await team.ben.sync.wait()
    await team.ana.sync.pause("boats/work")
    write(team.anas, {"raw/old": (edited := megabytes(1)), "raw/new": megabytes(6), "video/1": megabytes(9)})
    await team.ana.sync.resume("boats/work")
    assert list(await team.asked_about("video", "raw/new")) == ["free", "keep"]
    await arrives(team.bens / "raw/old", edited)
    assert shutil.disk_usage(disk).free > 15 * MIB
    await team.ben.sync.answer("boats/work", "keep")
    await team.ben.sync.wait()
    assert read(team.bens) == read(team.anas)


@needs_root
async def test_the_shares_of_a_group_folder_do_not_fill_the_disk_together(team: Team, disk: Path) -> None:
    write(team.anas, {"one/file": megabytes(9), "two/file": megabytes(9), "movie": megabytes(17)})
    for name in ("one", "two", "movie"):
        await team.ana.share(team.anas / name, "boats")
    await team.ben.sync.add("boats", team.bens)
    report = await team.ben.until_sync(
        lambda report: report.present == 1 and [asked.count for asked in report.questions] == [2]
    )
    movie, other = map(Path, report.questions[0].paths)
    assert movie.name == "movie" and not other.exists()
    await team.ben.sync.keep(other)
    await team.ben.sync.answer("boats", "free")
    await team.ben.sync.wait()
    assert read(team.bens).keys() == {"one/file", "two/file"}


@needs_root
async def test_a_mirror_keeps_its_whole_version_and_reports_the_failure(team: Team, disk: Path) -> None:
    write(team.anas, config="1")
    await team.ana.share(team.anas, "boats")
    await team.ben.sync.add("boats/work", team.bens, mode="mirror")
    await arrives(team.bens / "config", "1")
    await team.ana.share(write(team.anas, config="2", weights=megabytes(25)), "boats", replace=True)
    report = await team.ben.until_skipped("work", "no-space")
    assert (report.sync_state, report.questions) == (SyncState.BLOCKED, [])
    assert read(team.bens) == {"config": b"1"}
    await eventually(
        lambda: team.ana.rollout("boats/work"),
        lambda rollout: (
            [(device.sync_status, device.reason) for device in rollout.devices]
            == [("failed", "its disk is full")]
        ),
    )
    await team.ben.sync.free(team.bens / "weights")
    await arrives(team.bens / "config", "2")
    await fails("no-space", team.ben.sync.keep(team.bens / "weights"))


@needs_root
async def test_a_folder_of_an_access_key_asks_nothing_while_its_files_fit(
    team: Team, devices: Devices, disk: Path
) -> None:
    await team.ana.share(write(team.anas, weights=megabytes(17)), "boats")
    key = await team.ana.call(lambda client: client.keys.create("boats", "fleet"))
    server = await devices.sign_in(ANY_KEY, str(key.key), home=devices.directory / "server")
    await server.sync.add("boats/work", team.bens, mode="receive-only")
    await server.sync.wait()
    assert read(team.bens) == read(team.anas)


async def test_a_home_without_ballast_gets_it_at_the_next_start(team: Team) -> None:
    await team.start({"notes": "1"})
    (team.ben.home / "ballast").unlink()
    await team.ben.restart()
    assert (team.ben.home / "ballast").exists()


async def test_after_a_read_has_given_up_the_next_one_does_not_wait_in_full(
    team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.download.readings.REPEATED_WAIT_SECONDS", 0.1)
    await team.ana.share(write(team.anas, first=megabytes(1), second=megabytes(1)), "boats")
    await team.ben.file_paths("boats/work")
    await team.ana.stop()
    for name, seconds in (("first", 0.5), ("second", 3600)):
        monkeypatch.setattr(team.ben.internals.engine.agent, "timings", fast(give_up_seconds=seconds))
        entry = await team.ben.files.stat(f"boats/work/{name}")
        await fails("no-peers", team.ben.files.read_bytes(entry))


@needs_root
async def test_an_error_about_a_full_disk_names_what_takes_the_most(team: Team, disk: Path) -> None:
    write(team.anas, old=megabytes(1), big=megabytes(30))
    for name in ("old", "big"):
        await team.ana.share(team.anas / name, "boats")
    assert "free little" in (await fails("no-space", team.ben.get("boats/big", disk))).details[-1]
    write(disk, old=megabytes(5))
    await team.ben.get("boats/old", disk, replace=True)
    assert (
        (await fails("no-space", team.ben.get("boats/big", disk))).details[-1].startswith("The trash takes 5")
    )


async def test_space_releases_only_what_another_device_has(
    team: Team, devices: Devices, tmp_path: Path
) -> None:
    async def sizes(*, free: bool = False) -> dict[str, int]:
        return {use.kind: round(use.size_bytes / MIB) for use in await team.ana.space(free=free)}

    await team.start({"model": (first := megabytes(3))})
    os.link(team.anas / "model", team.anas / ".model.swp")
    await team.ben.sync.wait()
    await team.ben.sync.pause("boats/work")
    (team.anas / "model").unlink()
    (team.anas / ".model.swp").unlink()
    write(team.anas, model=megabytes(2))
    os.link(team.anas / "model", team.anas / ".model.swp")
    await team.ana.sync.wait()
    await team.ben.share(write(tmp_path / "other", read=megabytes(4)) / "read", "boats")
    await team.ana.files.read_bytes(await team.ana.files.stat("boats/read"))
    await until(lambda: team.ana.internals.engine.store.cache.disk_bytes >= 4 * MIB)
    assert (await sizes()).items() >= {"folder": 2, "history": 5, "read-cache": 4}.items()

    await team.ben.stop()
    assert (await sizes(free=True)).items() >= {"folder": 2, "history": 5, "read-cache": 0}.items()
    await team.ben.start()
    await eventually(lambda: sizes(free=True), lambda found: found["history"] == 2)
    assert await team.ana.files.read_bytes(await team.ana.files.stat("boats/work@1/model")) == first


@pytest.mark.ci_cases("raw")
@pytest.mark.parametrize("name", ["raw", "café", "raw\u00a0", "x\u3000y"])
async def test_keeping_shares_local_files_only_on_request(team: Team, name: str) -> None:
    await team.start({f"{name}/a/1": "1", f"{name}/b/2": "2", "notes": "3"})
    await team.ben.sync.wait()
    await team.ben.sync.free(team.bens / name)
    assert read(team.bens).keys() == {"notes"}
    write(team.bens, {f"{name}/diary\u3000": "private", f"{name}/a/.DS_Store": "ignored"})
    await fails("would-share", team.ben.sync.select("boats/work", team.bens, add=[name]))
    error = await fails("would-share", team.ben.sync.keep(team.bens / name))
    assert list(error.details) == [f"{team.bens}/{name}/diary\u3000"]
    await team.ben.sync.keep(team.bens / name / "a")
    await team.ben.sync.keep(team.bens)
    write(team.bens, notes="last")
    await arrives(team.anas / "notes", "last")
    assert len(read(team.anas)) == 3 and len(read(team.bens)) == 5
    await team.ben.sync.keep(team.bens / name / "diary\u3000", share=True)
    await arrives(team.anas / name / "diary\u3000", "private")


@pytest.mark.parametrize("own", ["cafe\u0301/diary", "cfg.conflict-ben-2027-01-01.ini"])
async def test_keeping_notices_local_files_in_another_spelling(team: Team, own: str) -> None:
    await team.start({"café/1": "1", "cfg.ini": "2", "notes": "3"}, exclude=["/café", "/cfg.ini"])
    await team.ben.sync.wait()
    write(team.bens, {own: "private"})
    await fails("would-share", team.ben.sync.keep(team.bens))


@needs_root
async def test_many_growing_files_do_not_fill_the_disk(team: Team, disk: Path) -> None:
    await team.start({f"{number}": "small" for number in range(100)})
    await team.ben.sync.wait()
    await team.ana.sync.pause("boats/work")
    write(team.anas, {f"{number}": os.urandom(180_000) for number in range(100)})
    await team.ana.sync.resume("boats/work")
    await team.ben.until_sync(lambda report: any(asked.count > 90 for asked in report.questions))
    assert shutil.disk_usage(disk).free > 15 * MIB


@needs_root
async def test_neither_an_earlier_keep_nor_a_growing_file_fills_the_disk(team: Team, disk: Path) -> None:
    await team.start({"database": "small", "docs/a": "1"})
    await team.ben.sync.wait()
    await team.ben.sync.keep(team.bens)
    write(team.anas, database=megabytes(18))
    await team.asked_about("database")
    await team.ben.sync.free(team.bens / "docs")
    await team.ben.sync.keep(team.bens / "docs")
    assert read(team.bens) == {"database": b"small", "docs/a": b"1"}
    assert await team.ben.sync.free(team.bens / "database") == Freed(staying=[], trashed_bytes=5)


@needs_root
async def test_many_small_shares_do_not_fill_the_disk(team: Team, disk: Path) -> None:
    await team.ben.sync.add("boats", team.bens, mode="receive-only")
    write(disk, filler=megabytes(15))
    for number in range(4):
        await team.ana.share(write(team.anas, {f"{number}": os.urandom(400_000)}) / f"{number}", "boats")
    await team.ben.until_sync(
        lambda report: report.questions and report.present + report.questions[-1].count == 4
    )
    assert shutil.disk_usage(disk).free >= 4 * MIB
