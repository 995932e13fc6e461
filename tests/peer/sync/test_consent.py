"""The changes from a time when a folder could not publish need the user's consent."""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pytest

from testkit.files import arrives, read, write
from testkit.peers.devices import GROUP, Device, Devices, fails
from testkit.trackers.in_memory import reachable, unreachable
from testkit.waiting import eventually, until
from trimaran.reports import Answer, SyncFolder, SyncMode, SyncState

SHARE = "boats/work"
KIND = "earlier-changes"
FILES = {f"{client}/{number}": f"{client} {number}" for client in "abcd" for number in range(3)}
Absence = Literal["removed", "missed the removal", "demoted"]


def without(*directories: str) -> dict[str, str]:
    return {path: text for path, text in FILES.items() if path.partition("/")[0] not in directories}


@dataclass
class Team:
    ana: Device
    ben: Device
    anas: Path
    bens: Path

    async def agree_on(self, files: Mapping[str, str]) -> None:
        expected = {path: text.encode() for path, text in files.items()}
        await until(lambda: read(self.anas) == read(self.bens) == expected)
        await eventually(self.ben.sync.list, lambda reports: reports[-1].sync_state is SyncState.UP_TO_DATE)

    async def ben_publishes_only_later_work(self, text: str = "later") -> None:
        """Check that Ana receives a new file from Ben, and no other change."""
        before = read(self.anas)
        write(self.bens, later=text)
        await arrives(self.anas / "later", text)
        assert read(self.anas) == before | {"later": text.encode()}

    @asynccontextmanager
    async def ben_is_out(self, how: Absence, *, starts: bool = True) -> AsyncIterator[None]:
        if how == "missed the removal":
            await self.ben.stop()
        if how == "demoted":
            await self.ana.call(lambda client: client.members.role(GROUP, "ben", "reader"))
            write(self.bens, {"d/0": "an edit"})
            await self.ben.until_sync(lambda report: report.reason_code == "read-only")
            write(self.bens, {"d/0": FILES["d/0"]})
        else:
            await self.ana.call(lambda client: client.members.remove(GROUP, "ben"))
        if how == "removed":
            await self.ben.until_sync(lambda report: report.reason_code == "access-lost")
        yield
        if how == "demoted":
            await self.ana.call(lambda client: client.members.role(GROUP, "ben", "member"))
        else:
            call = self.ben.call if self.ben.is_running else self.ben.call_stopped
            await call(lambda client: client.groups.join(GROUP))
            await self.ana.call(lambda client: client.members.accept(GROUP, "ben"))
        if how == "missed the removal" and starts:
            await self.ben.start()


@pytest.fixture
async def team(devices: Devices, tmp_path: Path) -> Team:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    team = Team(ana, ben, write(tmp_path / "anas", FILES), write(tmp_path / "bens/work"))
    await ana.sync.add(SHARE, team.anas)
    await ben.sync.add(SHARE, team.bens)
    await team.agree_on(FILES)
    return team


# --- `sync add` ---


@pytest.mark.ci_cases("stopped", "download")
@pytest.mark.parametrize(
    "before",
    [
        pytest.param("stopped", marks=pytest.mark.smoke),
        "receive-only",
        "moved",
        "group folder",
        "download",
        "shared",
    ],
)
async def test_a_new_two_way_folder_publishes_everything_but_deletions(team: Team, before: str) -> None:
    ben = team.ben
    await ben.sync.remove(SHARE)
    if before in ("receive-only", "moved"):
        await ben.sync.add(SHARE, team.bens, mode="receive-only")
    elif before in ("group folder", "download"):
        team.bens = team.bens.parent.with_name("other") / "work"
        await (
            ben.get(SHARE, team.bens.parent)
            if before == "download"
            else ben.sync.add(GROUP, team.bens.parent)
        )
        await until(lambda: team.bens.exists() and read(team.bens) == read(team.anas))
    elif before == "shared":
        await ben.share(team.bens, GROUP, replace=True)
    if before == "moved":
        team.bens = team.bens.rename(team.bens.with_name("elsewhere"))
    shutil.rmtree(team.bens / "a")
    (team.bens / "b").rename(team.bens / "renamed")
    shutil.copy(team.bens / "c/0", team.bens / "copied")
    write(team.bens, {"c/0": None, "c/1": None, "c/2": "edited", "new": "new"})

    report = await ben.sync.add(SHARE, team.bens, mode="two-way")
    assert "4 missing files" in report.warnings[0]
    expected = without("b") | {f"renamed/{number}": f"b {number}" for number in range(3)}
    expected |= {"copied": expected.pop("c/0"), "c/2": "edited", "new": "new"}
    await team.agree_on(expected)
    assert not (team.anas / "b").exists()
    write(team.bens, {"c/1": None})
    await until(lambda: not (team.anas / "c/1").exists())


async def test_a_file_that_a_directory_has_replaced_is_not_deleted(team: Team) -> None:
    await team.ben.sync.remove(SHARE)
    write(write(team.bens, {"a/0": None}), {"a/0/inner": "inner"})
    await team.ben.sync.add(SHARE, team.bens)
    await until(lambda: b"inner" in read(team.anas).values() and read(team.bens) == read(team.anas))
    assert read(team.anas)["a/0"] == b"a 0"


@pytest.mark.parametrize("answer", ["share", "restore"])
async def test_a_new_folder_can_ask_about_its_deletions(team: Team, answer: Answer) -> None:
    await team.ben.sync.remove(SHARE)
    for client in "abc":
        shutil.rmtree(team.bens / client)
    write(team.bens, {"d/0": None})
    report = await team.ben.sync.add(SHARE, team.bens, ask_about_deletions=True)
    (asked,) = report.questions
    assert (asked.kind, asked.count, asked.id) == (KIND, 13, report.new_question)
    await team.ben_publishes_only_later_work()
    await team.ben.sync.answer(SHARE, answer, question=asked.id)
    await team.agree_on({"later": "later"} | (FILES if answer == "restore" else {"d/1": "d 1", "d/2": "d 2"}))


@pytest.mark.parametrize("was_allowed", [True, False])
async def test_only_a_saved_permission_publishes_the_deletions(team: Team, was_allowed: bool) -> None:
    await team.ben.sync.add(SHARE, allow_mass_deletion=was_allowed)
    await team.ben.sync.remove(SHARE)
    shutil.rmtree(team.bens / "a")
    await team.ben.sync.add(SHARE, write(team.bens, new="new"), allow_mass_deletion=True)
    await team.agree_on((without("a") if was_allowed else FILES) | {"new": "new"})


@pytest.mark.parametrize("how", ["paused", "stopped daemon"])
async def test_a_pause_still_counts_as_syncing(team: Team, how: str) -> None:
    await (team.ben.sync.pause(SHARE) if how == "paused" else team.ben.stop())
    shutil.rmtree(team.bens / "a")
    if how != "paused":
        await team.ben.start()
    await team.ben.sync.add(SHARE, team.bens)
    await team.ben.sync.resume(SHARE)
    await team.agree_on(without("a"))


async def test_repeating_sync_add_leaves_the_question_about_an_emptied_folder_open(team: Team) -> None:
    await team.ben.sync.pause(SHARE)
    for client in "abcd":
        shutil.rmtree(team.bens / client)
    await team.ben.sync.resume(SHARE)
    asked = await team.ben.until_asked("mass-deletion", 16)
    await team.ben.restart()
    await team.ben.sync.add(SHARE, team.bens)
    assert await team.ben.until_asked("mass-deletion", 16) == asked


async def test_repeating_sync_add_does_not_bring_back_a_deleted_share(team: Team) -> None:
    await team.ana.rm(SHARE)
    await team.ben.until_sync(lambda report: report.reason_code == "removed")
    assert "sync remove" in (await team.ben.sync.add(SHARE, team.bens)).warnings[0]
    assert await team.ana.ls(GROUP) == []
    await team.ben.sync.remove(SHARE)
    await team.ben.sync.add(SHARE, team.bens)
    assert len(await team.ana.ls(GROUP)) == 1


# --- Readmission and promotion ---


@pytest.mark.ci_cases("missed the removal-share")
@pytest.mark.parametrize(
    ("how", "answer"),
    [
        pytest.param("removed", "restore", marks=pytest.mark.smoke),
        ("missed the removal", "share"),
        ("demoted", "ignore"),
    ],
)
async def test_the_changes_of_a_returning_member_are_one_question(
    team: Team, how: Absence, answer: Answer
) -> None:
    async with team.ben_is_out(how):
        for client in "abc":
            shutil.rmtree(team.bens / client)
        write(team.bens, {"d/0": None, "d/1": "edited", "job/offer": "private"})
    asked = await team.ben.until_asked(KIND, 16)
    assert "deleted 13 items and added or changed 3 items" in asked.message
    assert asked.paths[:3] == [str(team.bens / path) for path in ("d/1", "job", "a")]
    assert asked.deleted_paths[0] == str(team.bens / "a")
    await team.ben_publishes_only_later_work()
    write(team.anas, reply="reply")
    await arrives(team.bens / "reply", "reply")
    await team.ben.restart()
    await team.ben.sync.add(SHARE, team.bens, allow_mass_deletion=answer == "restore")
    assert await team.ben.until_asked(KIND, 16) == asked

    await team.ben.sync.answer(SHARE, answer)
    later = {"later": "later", "reply": "reply"}
    kept = {"d/1": "edited", "d/2": "d 2", "job/offer": "private"}
    if answer == "ignore":
        await team.ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
        await team.ben_publishes_only_later_work("even later")
        assert read(team.bens).keys() == {*kept, *later}
        await team.ben.sync.add(SHARE, reset=["all"])
        await team.ben.until_asked(KIND, 3)
    else:
        await team.agree_on((kept if answer == "share" else FILES) | later)
    if answer == "restore":
        assert {Path(entry.path).name for entry in await team.ben.trash.list()} == {"1", "offer"}


async def test_a_held_file_stays_held_however_it_changes(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"a/0": "private edit", "offer": "private", "job/notes": "private notes"})
    await team.ben.until_asked(KIND, 4)
    write(team.anas, {"a/0": "Ana's edit"})
    await arrives(team.bens / "a/0", "Ana's edit")
    (team.bens / "offer").rename(team.bens / "b/renamed")
    write(team.bens, {"job/notes": "private again", "job/more": "private too"})
    await team.ben_publishes_only_later_work()
    await team.ben.restart()
    write(team.bens, {"b/renamed": "private still"})
    await team.ben_publishes_only_later_work("even later")
    assert not any(b"private" in content for content in read(team.anas).values())
    await team.ben.until_asked(KIND, 5)
    await team.ben.sync.answer(SHARE, "share")
    await until(lambda: read(team.anas) == read(team.bens))


async def test_a_missed_demotion_and_a_return_without_changes_ask_nothing(team: Team) -> None:
    async with team.ben_is_out("removed"):
        pass
    await team.agree_on(FILES)
    await team.ben.stop()
    await team.ana.call(lambda client: client.members.role(GROUP, "ben", "reader"))
    await team.ana.call(lambda client: client.members.role(GROUP, "ben", "member"))
    shutil.rmtree(team.bens / "a")
    await team.ben.start()
    await team.agree_on(without("a"))


@pytest.mark.parametrize("how", ["renamed and edited", "taken away for a while", "moved with its directory"])
async def test_a_held_file_is_recognized_again(team: Team, how: str) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"a/notes": "private"})
    await team.ben.until_asked(KIND, 1)
    if how == "renamed and edited":
        await team.ben.stop()
        (team.bens / "a/notes").rename(team.bens / "renamed").write_text("private still")
        await team.ben.start()
    elif how == "taken away for a while":
        write(team.bens, {"a/notes": None})
        await team.ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
        write(team.bens, {"a/notes": "private"})
    else:
        (team.bens / "a").rename(team.bens / "z")
        await arrives(team.anas / "z/0", "a 0")
    await team.ben_publishes_only_later_work()
    await team.ben.until_asked(KIND, 1)


async def test_a_move_into_a_held_directory_is_held_as_a_whole(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"job/notes": "private"})
    await team.ben.until_asked(KIND, 2)
    (team.bens / "a").rename(team.bens / "job/a")
    await team.ben_publishes_only_later_work()
    await team.ben.until_asked(KIND, 10)
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(FILES | {"later": "later"})


async def test_restore_does_not_release_a_file_that_is_being_written(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, log="private")
    await team.ben.until_asked(KIND, 1)
    is_answered = threading.Event()

    def append() -> None:
        with (team.bens / "log").open("ab", buffering=0) as log:
            while not is_answered.wait(0.001):
                log.write(b".")

    writer = asyncio.create_task(asyncio.to_thread(append))
    try:
        await until(lambda: b"." in (team.bens / "log").read_bytes())
        await team.ben.sync.answer(SHARE, "restore")
    finally:
        is_answered.set()
        await writer
    await team.ben_publishes_only_later_work()
    await team.ben_publishes_only_later_work("even later")
    assert "log" not in read(team.anas)


async def test_a_held_directory_does_not_cover_the_groups_directory_of_that_name(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"job/notes": "private"})
    await team.ben.until_asked(KIND, 2)
    write(team.anas, {"job/plan": "plan"})
    await arrives(team.bens / "job/plan", "plan")
    await team.ben.until_asked(KIND, 1)
    write(team.bens, {"job/plan": "Ben's plan"})
    await arrives(team.anas / "job/plan", "Ben's plan")
    assert "job/notes" not in read(team.anas)


async def test_restore_removes_the_held_files_although_no_device_is_online(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"a/0": "private edit"})
    await team.ben.until_asked(KIND, 1)
    await team.ana.stop()
    await team.ben.sync.answer(SHARE, "restore")
    assert b"private edit" not in read(team.bens).values()
    await team.ana.start()
    await team.agree_on(FILES)


@pytest.mark.parametrize(("name", "mode"), [("work", "two-way"), ("renamed", "send-only")])
async def test_sync_add_leaves_the_question_open_under_either_name(
    team: Team, name: str, mode: SyncMode
) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, offer="private")
    asked = await team.ben.until_asked(KIND, 1)
    await team.ana.mv(SHARE, "renamed")
    await team.ben.until_sync(lambda report: report.name == "renamed")
    report = await team.ben.sync.add(f"boats/{name}", team.bens, mode=mode, ask_about_deletions=True)
    assert not report.new_question and [question.id for question in report.questions] == [asked.id]
    await team.ben_publishes_only_later_work()


@pytest.mark.parametrize("is_offline", [False, True])
async def test_a_restarted_send_only_service_answers_no_question(
    team: Team, devices: Devices, is_offline: bool
) -> None:
    await team.ben.sync.add(SHARE, mode="send-only")
    async with team.ben_is_out("missed the removal", starts=False):
        write(team.bens, offer="private")
    if is_offline:
        await unreachable(devices.trackers)
    await team.ben.start()
    await team.ben.sync.add(SHARE, team.bens, mode="send-only")
    if is_offline:
        await reachable(devices.trackers)
    reports: list[SyncFolder] = await eventually(team.ben.sync.list, lambda reports: reports[0].questions)
    assert list(reports[0].questions[0].answers) == ["share"]
    await team.ben.sync.add(SHARE, team.bens, mode="send-only")
    await team.ben_publishes_only_later_work()
    assert "offer" not in read(team.anas)
    await team.ben.sync.answer(SHARE, "share")
    await arrives(team.anas / "offer", "private")


async def test_an_answer_that_fits_two_questions_needs_an_id(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"report": "report", ".env": "secret"})
    report = await team.ben.until_sync(lambda report: len(report.questions) == 2)
    await fails("usage", team.ben.sync.answer(SHARE, "share"))
    await team.ben.sync.answer(SHARE, "share", question=report.questions[1].id)
    await arrives(team.anas / "report", "report")
    assert ".env" not in read(team.anas)


async def test_a_refused_share_answers_no_question(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"offer": "private", "a/0": None})
    asked = await team.ben.until_asked(KIND, 2)
    await fails("secrets", team.ben.share(team.bens, replace=True))
    await team.ben_publishes_only_later_work()
    assert await team.ben.until_asked(KIND, 2) == asked


@pytest.mark.parametrize("answer", ["share", "ignore", "restore"])
async def test_an_answer_frees_the_path_from_which_a_change_became_a_conflict_copy(
    team: Team, answer: Answer
) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"a/0": "by ben"})
    await team.ben.until_asked(KIND, 1)
    write(team.anas, {"a/0": "by ana"})
    await arrives(team.bens / "a/0", "by ana")
    await team.ben.until_sync(lambda report: any("conflict" in one.paths[0] for one in report.questions))
    await team.ben.sync.answer(SHARE, answer)
    write(team.bens, {"a/0": "a later edit"})
    await arrives(team.anas / "a/0", "a later edit")


async def test_an_answer_frees_the_path_of_a_stashed_change_but_not_its_content(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"a/0": "stashed", "b/0": "stashed too", "c/0": "answered"})
    await team.ben.until_asked(KIND, 3)
    write(team.bens, {path: FILES[path] for path in ("a/0", "b/0")})
    await team.ben.until_asked(KIND, 1)
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(FILES)
    write(team.bens, {"a/0": "a new 1", "b/0": "stashed too"})
    await arrives(team.anas / "a/0", "a new 1")
    assert (await team.ben.until_asked(KIND, 1)).paths == [(team.bens / "b/0").as_posix()]


async def test_an_answer_frees_no_file_that_was_moved_aside(team: Team, tmp_path: Path) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"a/new": "a template", "c/new": "a template"})
    await team.ben.until_asked(KIND, 2)
    write(team.bens, {"a/new": "never agreed"})
    await team.ben_publishes_only_later_work()
    aside = (team.bens / "a/new").rename(tmp_path / "aside")
    await team.ben.until_asked(KIND, 1)
    await team.ben.sync.answer(SHARE, "ignore")
    aside.write_text("edited meanwhile")
    aside.rename(team.bens / "a/new")
    await team.ben.until_asked(KIND, 1)
    await team.ben_publishes_only_later_work("even later")


async def test_an_answer_shares_a_directory_that_has_become_a_conflict_copy(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"new/inner/file": "by ben"})
    await team.ben.until_asked(KIND, 3)
    write(team.anas, new="by ana")
    await team.ben.until_sync(lambda report: any("conflict" in one.paths[0] for one in report.questions))
    await team.ben.sync.answer(SHARE, "share")
    await until(lambda: b"by ben" in read(team.anas).values())


async def test_freed_and_undone_paths_are_held_again_in_the_next_gap(team: Team) -> None:
    async with team.ben_is_out("removed"):
        write(team.bens, {"a/0": "stashed", "c/0": "answered"})
    await team.ben.until_asked(KIND, 2)
    write(team.bens, {"a/0": FILES["a/0"]})
    await team.ben.until_asked(KIND, 1)
    await team.ben.sync.answer(SHARE, "restore")
    await team.agree_on(FILES)
    async with team.ben_is_out("removed"):
        (team.bens / "a/0").unlink()
        write(team.bens, {"c/0": "another edit"})
    await team.ben.until_asked(KIND, 2)
    await team.ben_publishes_only_later_work()
