"""A missing or old file is not always an edit, so an accident on one device does not spread."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from peer.home.records import Tally
from peer.sync.planning.losses import is_mass_loss, net_loss, recent_tallies
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fast
from testkit.waiting import until
from trimaran.errors import UnfinishedError
from trimaran.reports import Answer, SyncMode, SyncState

SHARE = "boats/work"
RULES = ".trimaranignore"


def documents(directory: str, text: str = "text") -> dict[str, str]:
    return {f"{directory}/{number}": f"{text} {directory} {number}" for number in range(6)}


FILES = documents("clients/a") | documents("clients/b") | documents("clients/c") | documents("other")


@dataclass
class Team:
    ana: Device
    ben: Device
    anas: Path
    bens: Path

    async def agree_on(self, files: Mapping[str, str]) -> None:
        expected = {path: text.encode() for path, text in files.items()}
        await until(lambda: read(self.anas) == read(self.bens) == expected)
        for device in (self.ana, self.ben):
            await device.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    async def ben_deletes(self, directory: str) -> None:
        (self.bens / directory).rename(self.bens.with_name(directory.replace("/", "-")))
        await until(lambda: not (self.anas / directory).exists())


@pytest.fixture
async def team(devices: Devices, tmp_path: Path) -> Team:
    team = Team(await devices.add("ana"), await devices.add("ben"), tmp_path / "anas", tmp_path / "bens")
    await team.ana.sync.add(SHARE, write(team.anas, FILES))
    await team.ben.sync.add(SHARE, team.bens)
    await until(team.bens.is_dir)
    await team.agree_on(FILES)
    return team


@pytest.mark.ci_cases("ben-other")
@pytest.mark.parametrize("rule", [pytest.param("other", marks=pytest.mark.smoke), "/other/*"])
@pytest.mark.parametrize("remover", ["ana", "ben"])
async def test_a_path_that_was_deleted_while_ignored_is_downloaded_again(
    team: Team, rule: str, remover: str
) -> None:
    write(team.anas, {RULES: rule})
    await team.agree_on(FILES | {RULES: rule})
    await team.ben.stop()
    shutil.rmtree(team.bens / "other")
    write(team.anas if remover == "ana" else team.bens, {RULES: "*.log"})
    await team.ben.start()
    await until(lambda: (team.bens / "other/5").exists() or not (team.anas / "other").exists())
    await until(lambda: read(team.bens) == read(team.anas))
    assert read(team.anas).keys() == {*FILES, RULES}


async def test_a_deleted_directory_stays_deleted_when_its_lock_file_goes(team: Team) -> None:
    write(team.bens, {"other/.~lock.0#": "lock"})
    (team.anas / "other").rename(team.anas.with_name("bin"))
    await until(lambda: len(read(team.bens / "other")) == 1)
    await team.ben.stop()
    write(team.bens, {"other/.~lock.0#": None, "later": "later"})
    await team.ben.start()
    await arrives(team.anas / "later", "later")
    assert not (team.anas / "other").exists()
    await until(lambda: not (team.bens / "other").exists())


@pytest.mark.ci_cases("restored-two-way", "added-receive-only")
@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
@pytest.mark.parametrize("how", ["restored", "added"])
async def test_an_old_copy_of_the_folder_catches_up(
    team: Team, devices: Devices, mode: SyncMode, how: str
) -> None:
    await team.ben.sync.add(SHARE, mode=mode)
    backup = shutil.copytree(team.bens, team.bens.with_name("backup"))
    shutil.rmtree(team.anas / "other")
    newer = documents("clients/a", "newer") | documents("clients/b") | documents("clients/c") | {"new": "new"}
    write(team.anas, documents("clients/a", "newer"), new="new")
    await team.agree_on(newer)
    await team.ben.stop()
    shutil.rmtree(team.bens)
    own = {"own": "own"} if mode == "two-way" else {}
    write(backup, own).rename(team.bens)
    if how == "restored":
        await team.ben.start()
    else:
        team.ben = await devices.add("cy")
        await team.ben.sync.add(SHARE, team.bens, mode=mode)
    await team.agree_on(newer | own)
    assert not (team.anas / "other").exists() and not (team.bens / "other").exists()


@pytest.mark.smoke
async def test_a_slow_mass_deletion_asks_and_can_be_undone(team: Team) -> None:
    await team.ben_deletes("clients/a")
    await team.ben_deletes("clients/b")
    await team.ben.restart()
    shutil.rmtree(team.bens / "clients/c")
    asked = await team.ben.until_asked("mass-deletion", 7)
    assert (
        "already lost 12 more items" in asked.message
        and str(team.bens / "clients/a/0") in asked.published_paths
    )
    write(team.bens, {"other/0": None})
    await team.ben.until_asked("mass-deletion", 8)
    assert len(read(team.anas)) == 12
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(FILES)
    await team.ben_deletes("other")  # The answer has started the hour anew.
    await team.ben.restore(SHARE)
    await team.agree_on(FILES)


@pytest.mark.ci_cases("restore")
@pytest.mark.parametrize("answer", ["restore", "revert", "delete"])
async def test_a_backup_that_is_mirrored_over_the_folder_is_one_question(team: Team, answer: Answer) -> None:
    backup = shutil.copytree(team.bens, team.bens.with_name("backup"), ignore=shutil.ignore_patterns(".*"))
    edits = documents("clients/a", "newer") | documents("clients/b", "newer") | {"new": "new"}
    shutil.rmtree(write(team.anas, edits) / "other")
    newer = edits | documents("clients/c")
    await team.agree_on(newer)
    await team.ben.stop()
    shutil.copytree(backup, write(team.bens, new=None, own="own"), dirs_exist_ok=True)
    await team.ben.start()
    # Twelve old files, a deleted one, and six that have returned with their directory.
    await team.ben.until_asked("old-files", 20)
    await arrives(team.anas / "own", "own")
    assert (team.anas / "new").exists() and not (team.anas / "other").exists()
    await team.ben.sync.answer(SHARE, answer)
    await team.agree_on((newer if answer == "restore" else FILES) | {"own": "own"})
    assert (team.bens / "other").exists() == (answer != "restore")


async def copy_backup_slowly(team: Team) -> dict[str, str]:
    """Let Ben publish six old files and a deleted one, and be asked about six more. Return the files as they were."""
    backup = shutil.copytree(team.bens, team.bens.with_name("backup"), ignore=shutil.ignore_patterns(".*"))
    edits = documents("clients/a", "newer") | documents("clients/b", "newer")
    write(team.anas, edits | {"other/0": None})
    newer = {path: text for path, text in (FILES | edits).items() if path != "other/0"}
    await team.agree_on(newer)
    for directory in ("clients/a", "other"):
        shutil.copytree(backup / directory, team.bens / directory, dirs_exist_ok=True)
    await team.agree_on(FILES | documents("clients/b", "newer"))
    shutil.copytree(backup / "clients/b", team.bens / "clients/b", dirs_exist_ok=True)
    assert (await team.ben.until_asked("old-files", 6)).published_count == 6
    return newer


async def test_a_backup_that_is_copied_slowly_is_undone_except_for_additions_and_later_edits(
    team: Team,
) -> None:
    newer = await copy_backup_slowly(team)
    write(team.anas, later := {"clients/a/0": "edited after the accident"})
    await arrives(team.bens / "clients/a/0", "edited after the accident")
    await team.ben.restart()
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(newer | later | {"other/0": FILES["other/0"]})


async def test_the_published_part_of_an_accident_waits_for_a_device_that_has_the_files(team: Team) -> None:
    newer = await copy_backup_slowly(team)
    await team.ana.stop()
    await team.ben.restart(timings=fast(give_up_seconds=1, restore_wait_seconds=1))
    with pytest.raises(UnfinishedError):
        await team.ben.sync.answer(SHARE, "restore")
    await team.ben.restart(timings=fast())
    assert (await team.ben.until_asked("mass-deletion", 0)).published_count == 6
    await team.ana.start()
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(newer | {"other/0": FILES["other/0"]})


async def test_a_file_that_no_device_has_does_not_keep_the_others_from_being_restored(
    team: Team, tmp_path: Path
) -> None:
    newer = await copy_backup_slowly(team)
    gone = "clients/a/0"
    for path in [path for path in tmp_path.rglob("*") if path.is_file()]:
        if path.stat().st_size == len(newer[gone]) and path.read_bytes() == newer[gone].encode():
            path.unlink()
    await team.ben.restart(timings=fast(give_up_seconds=3, restore_wait_seconds=3))
    with pytest.raises(UnfinishedError):
        await team.ben.sync.answer(SHARE, "restore")
    await arrives(team.anas / "clients/a/1", newer["clients/a/1"])
    assert (await team.ben.until_asked("mass-deletion", 0)).published_count == 1


async def test_restore_brings_back_no_withdrawn_file_and_undoes_no_move(team: Team) -> None:
    write(team.bens, secret="published by mistake")
    await arrives(team.anas / "secret", "published by mistake")
    leak = (await team.ben.log(SHARE))[-1].version
    (write(team.bens, secret=None) / "other").rename(team.bens / "moved")
    files = {path.replace("other/", "moved/"): text for path, text in FILES.items()}
    await team.agree_on(files)
    await team.ben.rm(f"{SHARE}@{leak}")
    (team.bens / "clients").rename(team.bens.with_name("bin"))
    await team.ben.until_asked("mass-deletion", 22)
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(files)


async def test_emptied_files_count_as_lost(team: Team) -> None:
    await team.ben.stop()
    write(team.bens, dict.fromkeys(FILES, ""))
    await team.ben.start()
    await team.ben.until_asked("mass-deletion", len(FILES))
    write(team.bens, {"other/0": "rewritten"})
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(FILES | {"other/0": "rewritten"})


@pytest.mark.parametrize("answer", ["restore", "revert"])
async def test_a_backup_that_is_copied_over_newer_work_asks(team: Team, answer: Answer) -> None:
    backup = shutil.copytree(team.bens / "clients", team.bens.with_name("backup"))
    edits = documents("clients/a", "newer") | documents("clients/b", "newer")
    write(team.anas, edits)
    await team.agree_on(FILES | edits)
    await team.ben.stop()
    shutil.copytree(backup, team.bens / "clients", dirs_exist_ok=True)
    await team.ben.start()
    await team.ben.until_asked("old-files", len(edits))
    await team.ben.sync.answer(SHARE, answer)
    await team.agree_on(FILES | edits if answer == "restore" else FILES)


@pytest.mark.parametrize("author", ["ana", "ben"])
async def test_files_that_have_just_arrived_count_as_lost(team: Team, author: str) -> None:
    pictures = {f"pictures/{number}": f"picture {number}" for number in range(40)}
    write(team.anas if author == "ana" else team.bens, pictures)
    await team.agree_on(FILES | pictures)
    for _ in range(2):  # The second time, the files have just been restored.
        (team.bens / "pictures").rename(team.bens.with_name("bin"))
        await team.ben.until_asked("mass-deletion", 41)
        await team.ben.sync.answer(SHARE, "restore")
        await team.agree_on(FILES | pictures)
        shutil.rmtree(team.bens.with_name("bin"))


@pytest.fixture
def kibibytes_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scale the threshold for bytes down, so that the tests need not transfer large files."""
    for module in ("planning.losses", "publish.loss_guard", "large_deletions"):
        monkeypatch.setattr(f"peer.sync.{module}.MASS_DELETION_BYTES_MIN", 32 << 10)


def large(name: str, kibibytes: int) -> dict[str, str]:
    return {name: name.ljust(kibibytes << 10)}


@pytest.mark.ci_cases("one by one")
@pytest.mark.usefixtures("kibibytes_are_large")
@pytest.mark.parametrize("how", ["deleted", "emptied", "one by one"])
async def test_a_few_large_files_count_as_lost(team: Team, how: str) -> None:
    videos = large("a.mov", 17) | large("b.mov", 17)
    write(team.anas, videos)
    await team.agree_on(FILES | videos)
    if how == "one by one":
        await team.ben_deletes("a.mov")
        write(team.bens, {"b.mov": None})
    else:
        await team.ben.stop()
        write(team.bens, dict.fromkeys(videos, "" if how == "emptied" else None))
        await team.ben.start()
    await team.ben.until_asked("mass-deletion", 1 if how == "one by one" else 2)
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(FILES | videos)


@pytest.mark.long
@pytest.mark.usefixtures("kibibytes_are_large")
async def test_rotated_checkpoints_cause_neither_a_question_nor_a_notice(team: Team) -> None:
    async def agree_on(*checkpoints: dict[str, str]) -> None:
        await team.agree_on(FILES | {path: text for files in checkpoints for path, text in files.items()})
        for device in (team.ana, team.ben):
            assert not (await device.sync.list())[0].deletions

    first, second = large("run/100/weights", 50), large("run/200/weights", 32)
    write(team.bens, first)
    await agree_on(first)
    write(team.bens, second)
    await agree_on(first, second)
    shutil.rmtree(team.bens / "run/100")
    await agree_on(second)

    # The old checkpoint goes first, and the new one is still small when that deletion has settled.
    await team.ben.restart(timings=fast(settle_seconds=1))
    shutil.rmtree(team.bens / "run")
    with (write(team.bens / "run/300") / "weights").open("wb", buffering=0) as file:
        await until(lambda: file.write(b" ") and (team.anas / "run/300").exists())
    write(team.bens, third := large("run/300/weights", 32))
    await agree_on(third)

    # The next one comes so late that the guard has asked.
    shutil.rmtree(team.bens / "run/300")
    await team.ben.until_sync(lambda report: report.questions)
    write(team.bens, fourth := large("run/400/weights", 33))
    await agree_on(fourth)


@pytest.mark.long
async def test_a_checkout_and_an_inbox_ask_nothing(team: Team) -> None:
    for branch in (dict.fromkeys(FILES, "another branch"), FILES):
        write(team.bens, branch)
        await team.agree_on(branch)
    for name in ("inbox0", "inbox1"):  # Together, these would be most of the folder.
        inbox = {path: text for batch in range(4) for path, text in documents(f"{name}/{batch}").items()}
        write(team.anas, inbox)
        await team.agree_on(FILES | inbox)
        await team.ben_deletes(name)
    await team.agree_on(FILES)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("tallies", "files_left", "asks"),
    [
        pytest.param([Tally(deleted=48), Tally(deleted=8)], 32, True, id="slow deletion"),
        pytest.param([Tally(minute=-61, deleted=48), Tally(deleted=8)], 32, False, id="over an hour ago"),
        pytest.param([Tally(emptied=48), Tally(emptied=8)], 88, True, id="slow truncation"),
        pytest.param([Tally(received=800), Tally(deleted=800)], 8, True, id="many new files at once"),
        pytest.param([Tally(received=15), Tally(deleted=15)], 1, True, id="a few new files at once"),
        pytest.param([Tally(received=15), *[Tally(deleted=1)] * 15], 1, True, id="new files one by one"),
        pytest.param([Tally(received=5), Tally(deleted=5)] * 9, 1, False, id="inbox"),
        pytest.param([Tally(received=-80), Tally(deleted=1)], 7, False, id="deleted by others"),
        pytest.param([Tally(deleted=-50), Tally(deleted=50)] * 3, 50, False, id="rotating checkpoints"),
        pytest.param([Tally(deleted=50), Tally(deleted=-50), Tally(deleted=50)], 50, False, id="rebuilds"),
        pytest.param([Tally(deleted=-20, emptied=20)], 40, False, id="first log rotation"),
        pytest.param([Tally(emptied=-20), Tally(emptied=20)], 40, False, id="later log rotation"),
    ],
)
def test_the_threshold(tallies: list[Tally], files_left: int, asks: bool) -> None:
    assert is_mass_loss(net_loss(recent_tallies(tallies, minute=0)), files_left, bytes_left=0) == asks


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("deleted_mebibytes", "mebibytes_left", "asks"),
    [
        ([31], 0, False),
        ([32], 0, True),
        ([61], 39, True),
        ([60], 40, False),
        ([20, 20], 0, True),
        ([-40, 40], 0, True),
        ([20, -20, 20], 0, False),
    ],
)
def test_the_threshold_for_bytes(deleted_mebibytes: list[int], mebibytes_left: int, asks: bool) -> None:
    loss = net_loss(Tally(deleted_bytes=size << 20) for size in deleted_mebibytes)
    assert is_mass_loss(loss, files_left=100, bytes_left=mebibytes_left << 20) == asks


@pytest.mark.parametrize("last", ["clients/c", "clients"])
async def test_restoring_a_directory_brings_back_every_deleted_file(team: Team, last: str) -> None:
    await team.ben.sync.add(SHARE, allow_mass_deletion=True)
    write(team.bens, {"clients/b/0": "last state"})
    await arrives(team.anas / "clients/b/0", "last state")
    for directory in ("clients/a", "clients/b", last):
        await team.ben_deletes(directory)
    assert not (await team.ana.restore(f"{SHARE}/clients")).is_unchanged
    await team.agree_on(FILES | {"clients/b/0": "last state"})
    assert (await team.ana.restore(f"{SHARE}/clients")).is_unchanged


async def test_the_edits_in_a_receive_only_folder_follow_a_move(team: Team) -> None:
    await team.ben.sync.add(SHARE, mode="receive-only")
    write(team.bens / "other", edits := {"0": b"edited", "own/new": b"new"})
    (team.anas / "other").rename(team.anas / "archive")
    await until((team.bens / "archive").exists)
    await until(lambda: read(team.bens / "archive") == read(team.anas / "archive") | edits)
    report = await team.ben.until_sync(lambda report: report.reason_code == "local-changes")
    assert str(team.bens / "archive/0") in report.unpublished and not (team.bens / "other").exists()


async def test_no_local_file_follows_a_move_into_another_share(team: Team) -> None:
    await team.ben.sync.add(SHARE, mode="receive-only")
    await team.ben.send_only(write(team.bens / "out", result="result"))
    write(team.bens / "other", diary="private")
    (team.anas / "other").rename(team.anas / "out")
    await until((team.bens / "out/0").exists)
    assert (team.bens / "other/diary").exists()


async def test_a_receive_only_folder_reports_a_changed_executable_bit(team: Team) -> None:
    await team.ben.restart(timings=fast(rescan_seconds=0.2))
    await team.ben.sync.add(SHARE, mode="receive-only")
    (team.bens / "other/1").chmod(0o755)
    await team.ben.until_sync(lambda report: report.reason_code == "local-changes")
    (team.bens / "other/1").chmod(0o644)
    await team.agree_on(FILES)
