"""A file that is kept back stays on its device under any name, until its user answers."""

from __future__ import annotations

import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually, until
from trimaran.errors import TrimaranError
from trimaran.reports import SyncState

SHARE = "boats/work"
RULES = ".trimaranignore"
LARGE = "customers " * 200_000


@dataclass
class Pair:
    ana: Device
    ben: Device
    anas: Path
    bens: Path
    rounds: int = 0

    async def bens_files(self) -> dict[str, bytes]:
        """Return Ben's files, once a later edit by Ana has reached him."""
        for _ in range(2):
            self.rounds += 1
            write(self.anas, {f"round-{self.rounds}": str(self.rounds)})
            await arrives(self.bens / f"round-{self.rounds}", str(self.rounds))
        return {path: content for path, content in read(self.bens).items() if not path.startswith("round-")}

    async def asked(self) -> dict[str, set[str]]:
        (report,) = await self.ana.sync.list()
        return {
            question.kind: {Path(path).relative_to(self.anas).as_posix() for path in question.paths}
            for question in report.questions
        }


async def start(devices: Devices, tmp_path: Path, files: dict[str, str], **options: Any) -> Pair:
    pair = Pair(await devices.add("ana"), await devices.add("ben"), tmp_path / "work", tmp_path / "bens")
    await pair.ana.sync.add(SHARE, write(pair.anas, files, readme="read me"), **options)
    await pair.ben.sync.add(SHARE, pair.bens)
    await arrives(pair.bens / "readme", "read me")
    return pair


async def refused(ana: Device, path: Path, **options: Any) -> dict[str, str]:
    with pytest.raises(TrimaranError) as raised:
        await ana.share(path, replace=True, **options)
    assert raised.value.code == "secrets"
    return dict(detail.split(": ", 1) for detail in raised.value.details)


@pytest.mark.parametrize("content", ["PASSWORD=1", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("is_ignored", [False, True])
@pytest.mark.ci_cases("False-small", "True-large")
async def test_copies_and_new_names_of_a_secret_are_held(
    devices: Devices, tmp_path: Path, content: str, is_ignored: bool
) -> None:
    files = {".env": content, "api/.env": content + "2", ".aws/config": "region", "old.env": content + "33"}
    pair = await start(devices, tmp_path, files)
    await pair.ana.until_asked("secrets", 5)
    if is_ignored:
        await pair.ana.sync.answer(SHARE, "ignore")
    await pair.ana.stop()
    shutil.copy(pair.anas / ".env", pair.anas / "env.bak")
    shutil.copy(pair.anas / ".aws/config", pair.anas / "aws.txt")
    shutil.copy(pair.anas / "old.env", pair.anas / "moved")
    (pair.anas / "old.env").unlink()
    with (pair.anas / "api/.env").rename(pair.anas / "api/renamed").open("a") as renamed:
        renamed.write("edited")
    await pair.ana.start()
    assert (await pair.bens_files()).keys() == {"readme"}
    assert (await pair.asked())["secrets"] >= {"env.bak", "aws.txt", "moved", "api/renamed"}

    await pair.ana.sync.answer(SHARE, "share")
    assert (await pair.bens_files()).keys() >= {"env.bak", "aws.txt", "moved", "api/renamed"}
    assert not await pair.asked()


async def test_empty_and_published_content_holds_no_other_file(devices: Devices, tmp_path: Path) -> None:
    pair = await start(devices, tmp_path, {".env.example": "PORT=", ".env": "PORT=", ".netrc": ""})
    shutil.copy(pair.anas / "readme", pair.anas / ".pgpass")
    write(pair.anas, {"empty": "", "copy": "read me", "settings": "PORT="})
    assert (await pair.bens_files()).keys() == {"readme", ".env.example", "empty", "copy", "settings"}

    write(pair.anas, {".env": "PORT=1"})
    await pair.bens_files()
    write(pair.anas, {".env.example": "PORT=1"})
    assert (await pair.bens_files())[".env.example"] == b"PORT="


@pytest.mark.ci_cases("remove")
@pytest.mark.parametrize("how", ["remove", "unshare", "move"])
async def test_stopping_a_folder_answers_no_question(devices: Devices, tmp_path: Path, how: str) -> None:
    pair = await start(devices, tmp_path, {".env": "PASSWORD=1"})
    await pair.ana.until_asked("secrets", 1)
    (pair.anas / ".env").rename(pair.anas / "notes")
    await pair.bens_files()
    await (pair.ana.unshare(SHARE, force=True) if how == "unshare" else pair.ana.sync.remove(SHARE))
    if how == "move":
        pair.anas = pair.anas.rename(tmp_path / "elsewhere")
    await pair.ana.restart()
    assert await refused(pair.ana, pair.anas, name="work", force=True) == {
        "/notes": "it was called '.env', which was kept on this device"
    }
    await pair.ana.sync.add(SHARE, pair.anas)
    assert "notes" not in await pair.bens_files()
    assert await pair.asked() == {"secrets": {"notes"}}


async def test_a_refused_first_share_is_not_logged_as_deleted(
    devices: Devices, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "trimaran.peer")
    ana, path = await devices.add("ana"), write(tmp_path / "work", {".env": "PASSWORD=1", "plan": "plan"})
    assert await refused(ana, path)
    await ana.share(path, exclude=[".env"])
    assert "deleted from the group" not in caplog.text


async def test_share_holds_a_copy_of_an_excluded_secret(devices: Devices, tmp_path: Path) -> None:
    ana, path = (
        await devices.add("ana"),
        write(tmp_path / "work", {".env": "PASSWORD=1", "env.bak": "PASSWORD=1"}),
    )
    assert await refused(ana, path, exclude=[".env"]) == {
        "/env.bak": "it has the content of '.env', which was kept on this device"
    }
    assert (await ana.share(path, exclude=[".env"], allow_secrets=["env.bak"])).files == 1


@pytest.mark.parametrize("editor", ["anas", "bens"])
async def test_a_removed_rule_holds_files_until_its_user_agrees(
    devices: Devices, tmp_path: Path, editor: str
) -> None:
    pair = await start(devices, tmp_path, {RULES: "*.private\n*.key\n*.log", "march.private": "march"})
    await pair.bens_files()
    write(getattr(pair, editor), {RULES: "*.log"})
    await pair.ana.until_asked("secrets", 1)
    write(pair.anas, {"docs/may.private": "may"})
    (pair.anas / "march.private").rename(pair.anas / "march.txt")
    assert (await pair.bens_files()).keys() == {RULES, "readme"}
    question = await pair.ana.until_asked("secrets", 2)
    assert "'*.private'" in question.reasons[str(pair.anas / "docs/may.private")]

    await pair.ana.sync.answer(SHARE, "share")
    write(pair.anas, {"june.private": "june", "talk.key": "talk"})
    assert (await pair.bens_files()).keys() == {
        RULES,
        "readme",
        "march.txt",
        "docs/may.private",
        "june.private",
    }


async def test_many_edits_of_the_rules_expose_nothing(devices: Devices, tmp_path: Path) -> None:
    pair = await start(devices, tmp_path, {RULES: "first"})
    for rules in ("diary", *(f"other-{number}" for number in range(6))):
        write(pair.bens, {RULES: rules})
        await arrives(pair.anas / RULES, rules)
    write(pair.anas, first="first", diary="diary")
    assert (await pair.bens_files()).keys() == {RULES, "readme"}


async def test_consent_to_a_directory_does_not_cover_other_rules(devices: Devices, tmp_path: Path) -> None:
    files = {RULES: "out\ndiary", "out/diary": "diary", "out/plan": "plan", "out/.env": "PASSWORD=1"}
    pair = await start(devices, tmp_path, files)
    write(pair.bens, {RULES: "other"})
    assert str(pair.anas / "out/plan") in (await pair.ana.until_asked("secrets", 4)).paths
    await pair.ana.sync.answer(SHARE, "share")
    assert (await pair.bens_files()).keys() == {RULES, "readme", "out/plan"}
    assert await pair.asked() == {"secrets": {"out/diary", "out/.env"}}


@pytest.mark.parametrize(
    ("rule", "source", "target"),
    [
        ("/docs/hr/", "docs", "documents"),
        ("/docs/hr/*.csv", "docs", "documents"),
        ("hr/", "docs/hr", "docs/staff"),
        ("pay.csv", "docs/hr/pay.csv", "docs/hr/pay-2027.csv"),
    ],
)
@pytest.mark.parametrize("is_option", [False, True])
@pytest.mark.ci_cases("False-/docs/hr/-docs-documents", "True-/docs/hr/*.csv-docs-documents")
async def test_a_rename_does_not_undo_a_rule(
    devices: Devices, tmp_path: Path, rule: str, source: str, target: str, is_option: bool
) -> None:
    files = {"docs/hr/pay.csv": "salaries", "docs/plan": "plan", RULES: "" if is_option else rule}
    pair = await start(devices, tmp_path, files, exclude=[rule] if is_option else [])
    (pair.anas / source).rename(pair.anas / target)
    assert b"salaries" not in (await pair.bens_files()).values()
    await pair.ana.sync.answer(SHARE, "share")
    assert b"salaries" in (await pair.bens_files()).values()


async def test_finishing_a_temporary_file_and_resetting_an_exclusion_ask_nothing(
    devices: Devices, tmp_path: Path
) -> None:
    files = {"film.part": "film", "raw/take": "take", "notes": "notes", "env/pyvenv.cfg": "home"}
    pair = await start(devices, tmp_path, files, exclude=["*.part", "/raw", "notes"])
    (pair.anas / "film.part").rename(pair.anas / "film")
    assert (await pair.bens_files()).keys() == {"readme", "film"}
    await pair.ana.sync.add(SHARE, reset=["exclude"], exclude=["!env"])
    assert (await pair.bens_files()).keys() == {"readme", "film", "raw/take", "notes", "env/pyvenv.cfg"}


async def test_a_directory_stays_private_without_its_marker(devices: Devices, tmp_path: Path) -> None:
    pair = await start(devices, tmp_path, {"cache/CACHEDIR.TAG": "tag", "cache/token": "token"})
    write(pair.anas, {"cache/CACHEDIR.TAG": None})
    assert (await pair.bens_files()).keys() == {"readme"}


@pytest.mark.parametrize("content", ["salaries", LARGE], ids=["small", "large"])
async def test_a_copy_is_held_whatever_becomes_of_its_original(
    devices: Devices, tmp_path: Path, content: str
) -> None:
    files = {RULES: "hr/\npay.csv", "hr/pay": content, "pay.csv": content + "2", ".env": content + "33"}
    pair = await start(devices, tmp_path, files)
    await pair.ana.stop()
    shutil.copytree(pair.anas / "hr", pair.anas / "hr copy")
    write(pair.anas, {"first": files["pay.csv"], "pay.csv": None, "second": files[".env"], ".env": "edited"})
    await pair.ana.start()
    assert (await pair.bens_files()).keys() == {RULES, "readme"}


async def test_an_ignored_directory_is_compared_as_it_is_now(devices: Devices, tmp_path: Path) -> None:
    pair = await start(devices, tmp_path, {RULES: "hr/\nbuild/", "hr/pay": "2026", "build/old": "old"})
    write(pair.anas, {"hr/pay": "2027", "hr/new": "new", "main.py": "source"})
    await until(lambda: time.time() - (pair.anas / "main.py").stat().st_ctime > 0.02)
    shutil.copy2(pair.anas / "main.py", pair.anas / "build")
    shutil.copytree(pair.anas / "hr", pair.anas / "backup")
    assert (await pair.bens_files()).keys() == {RULES, "readme", "main.py"}


async def test_a_renamed_repository_is_held(devices: Devices, tmp_path: Path) -> None:
    pair = await start(devices, tmp_path, {".git/config": "token"})
    (pair.anas / ".git").rename(pair.anas / "git-backup")
    assert (await pair.bens_files()).keys() == {"readme"}


async def test_another_share_of_the_same_files_holds_them_too(devices: Devices, tmp_path: Path) -> None:
    pair = await start(devices, tmp_path, {".env": "PASSWORD=1", "docs/plan": "plan"})
    (pair.anas / ".env").rename(pair.anas / "docs/notes")
    await pair.bens_files()
    assert await refused(pair.ana, pair.anas / "docs") == {"/notes": "boats/work keeps it on this device"}
    await pair.ana.sync.answer(SHARE, "share")
    assert (await pair.ana.share(pair.anas / "docs")).files == 2


async def test_an_answer_about_a_copy_covers_no_later_copy(devices: Devices, tmp_path: Path) -> None:
    pair = await start(devices, tmp_path, {".env": "PORT=1", "copy": "PORT=1"}, exclude=[".env"])
    await pair.ana.until_asked("secrets", 1)
    await pair.ana.sync.answer(SHARE, "share")
    write(pair.anas, copy="edited")
    assert (await pair.bens_files())["copy"] == b"edited"
    write(pair.anas, {".env": "PASSWORD=1", "copy": "PASSWORD=1"})
    assert (await pair.bens_files())["copy"] == b"edited"


# --- Rules that nearly match ---


async def test_a_nearly_matching_rule_is_a_question_that_quotes_it(devices: Devices, tmp_path: Path) -> None:
    write(tmp_path, {RULES: "*.internal"})
    files = {RULES: "hr\\", "hr/pay": "pay", "PLAN.CSV": "plan", "margins.internal": "margins"}
    pair = await start(devices, tmp_path, files, exclude=["*.csv"])
    reasons = (await pair.ana.until_asked("secrets", 4)).reasons
    assert reasons[str(pair.anas / "hr")].startswith(f"'hr\\\\' in {pair.anas / RULES} ")
    assert reasons[str(pair.anas / "PLAN.CSV")].startswith("'*.csv' in --exclude ")
    assert reasons[str(pair.anas / "margins.internal")].startswith(f"'*.internal' in {tmp_path / RULES} ")

    write(pair.anas, {RULES: "hr/"})
    await pair.ana.until_asked("secrets", 2)
    await pair.ana.sync.answer(SHARE, "share")
    assert (await pair.bens_files()).keys() == {RULES, "readme", "PLAN.CSV", "margins.internal"}


# --- Git ---

TREE = {".git/HEAD": "ref", ".gitignore": "*.sql\nout/\n__pycache__/", "main.py": "code"}
IGNORED = {"dump.sql": "dump", "out/app": "app", "__pycache__/main.pyc": "compiled"}


def inside(directory: str, files: dict[str, str]) -> dict[str, str]:
    return {
        f"{directory}/{path}": f"{directory} {text}" if path[0] != "." else text
        for path, text in files.items()
    }


async def test_each_working_tree_has_its_own_remembered_answers(devices: Devices, tmp_path: Path) -> None:
    pair = await start(
        devices, tmp_path, inside("a", TREE | IGNORED) | inside("b", TREE | IGNORED) | inside("c", TREE)
    )

    async def answer(kind: str, tree: str, choice: Any) -> None:
        def find(report: Any) -> list[str]:
            in_tree = (one for one in report.questions if Path(one.paths[0]).is_relative_to(pair.anas / tree))
            return [one.id for one in in_tree if one.kind == kind]

        await pair.ana.sync.answer(SHARE, choice, question=find(await pair.ana.until_sync(find))[0])

    assert (await pair.bens_files()).keys() == {"readme"}
    for tree, choice in (("a", "share"), ("b", "share"), ("c", "ignore")):
        await answer("git-tree", tree, choice)
    sources = {"readme", "a/.gitignore", "a/main.py", "b/.gitignore", "b/main.py"}
    assert (await pair.bens_files()).keys() == sources
    await answer("git-ignored", "a", "share")
    await answer("git-ignored", "b", "ignore")
    write(pair.anas, {"a/new.sql": "new a", "b/new.sql": "new b"})
    assert (await pair.bens_files()).keys() == sources | {"a/dump.sql", "a/out/app", "a/new.sql"}
    await pair.ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    # Neither the removal of a rule nor a file in an ignored directory makes Ana's files public.
    write(pair.bens, {"b/.gitignore": "out/", "b/out/bait": "bait"})
    await pair.ben.sync.add(SHARE, git=["share-ignored"])
    await arrives(pair.anas / "b/out/bait", "bait")
    await arrives(pair.anas / "b/.gitignore", "out/")
    write(pair.anas, {"b/later.sql": "later b", "b/out/later": "later out"})
    assert (
        not {"b/out/later", "b/dump.sql", "b/new.sql", "b/later.sql", "b/out/app"}
        & (await pair.bens_files()).keys()
    )


async def test_the_group_does_not_write_into_a_working_tree_before_the_answer(
    devices: Devices, tmp_path: Path
) -> None:
    pair = await start(devices, tmp_path, inside("code", TREE))
    write(pair.bens, {"code/main.py": "Ben's branch"}, reply="reply")
    await arrives(pair.anas / "reply", "reply")
    assert read(pair.anas / "code")["main.py"] == b"code code"


@pytest.mark.parametrize("mode", ["two-way", "send-only"])
async def test_sync_add_holds_only_what_git_ignores(devices: Devices, tmp_path: Path, mode: Any) -> None:
    pair = await start(devices, tmp_path, TREE | IGNORED, mode=mode)
    assert (await pair.bens_files()).keys() == {"readme", ".gitignore", "main.py"}
    assert await pair.asked() == {"git-ignored": {"dump.sql", "out"}}
    await pair.ana.sync.add(SHARE, pair.anas, mode=mode, git=["skip-ignored"])
    await eventually(pair.ana.sync.list, lambda reports: reports[0].sync_state is SyncState.UP_TO_DATE)
    assert (await pair.bens_files()).keys() == {"readme", ".gitignore", "main.py"}


async def test_share_asks_only_about_paths_that_are_new_to_the_share(
    devices: Devices, tmp_path: Path
) -> None:
    ana, job = await devices.add("ana"), await devices.add("ben")
    files = TREE | IGNORED | {"secrets.yaml": "first", "Prod.Env": "port"}
    path = write(tmp_path / "work", files)
    assert (await refused(ana, path)).keys() == {"/dump.sql", "/out", "/secrets.yaml", "/Prod.Env"}
    assert (await ana.share(path / "out")).files == 1
    await fails("usage", ana.share(path, git=["all"]))
    assert (await ana.share(path, git=["share-ignored"], allow_secrets=["*"])).files == 6
    await ana.call(lambda client: client.sync.editors(SHARE, "all"))

    checkout = write(tmp_path / "job/work", files | {"secrets.yaml": "second", "out/app-2": "app 2"})
    assert (await job.share(checkout, replace=True, force=True)).files == 7
    assert (await refused(job, write(checkout, {"other.sql": "other"}))).keys() == {"/other.sql"}
    assert (await job.share(checkout, replace=True, git=["share-ignored"])).files == 8


async def test_a_colleagues_copy_of_a_working_tree_has_the_same_rules(
    devices: Devices, tmp_path: Path
) -> None:
    pair = await start(devices, tmp_path, TREE | IGNORED, git=["skip-ignored"])
    await pair.bens_files()
    write(pair.bens, {"dump.sql": "Ben's dump", "__pycache__/ben.pyc": "Ben's cache"})
    await pair.ben.until_asked("git-ignored", 1)
    await pair.ben.sync.answer(SHARE, "share")
    await eventually(lambda: pair.ben.file_paths(SHARE), lambda paths: "dump.sql" in paths)
    write(pair.bens, reply="reply")
    await arrives(pair.anas / "reply", "reply")
    assert [path.read_text() for path in pair.anas.glob("dump*")] == ["dump"]
    assert not (pair.anas / "__pycache__/ben.pyc").exists()


async def test_the_rules_of_a_working_tree_apply_to_a_directory_in_it(
    devices: Devices, tmp_path: Path
) -> None:
    files = {
        ".gitignore": "*.sql\n/data/*\nout/",
        "src/dump.sql": "1",
        "data/set.sql": "2",
        "out/new/db.sql": "3",
    }
    ana, tree = await devices.add("ana"), write(tmp_path / "tree", TREE | files | {"src/main.py": "main"})
    assert (await refused(ana, tree / "src")).keys() == {"/dump.sql"}
    assert (await ana.share(tree / "src", git=["skip-ignored"])).files == 1
    for ignored in ("data", "out/new"):
        assert (await ana.share(tree / ignored)).files == 1
