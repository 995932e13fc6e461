"""Commands that combine several operations: `rm --purge`, `restore`, `sync` in send-only mode, and `status`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import orjson
import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port
from testkit.processes import wait_until


@pytest.fixture
def ana(tmp_path: Path) -> Iterator[Person]:
    """A user with a running daemon, its own tracker, and the group `crew`."""
    variables = {"TRIMARAN_LISTEN": "127.0.0.1:0", "TRIMARAN_MACHINE": "laptop"}
    ana = Person(tmp_path / "home", variables=variables)
    try:
        ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
        ana.answer("group", "create", "crew")
        yield ana
    finally:
        ana.run("stop")


def error_code(person: Person, *words: str) -> str:
    return str(orjson.loads(person.run(*words, "--json").stderr.splitlines()[-1])["error"]["code"])


def share_and_replicate(ana: Person, path: Path, text: str) -> None:
    path.write_text(text)
    ana.answer("share", str(path), "--replace")
    wait_for_replica(ana, f"crew/{path.name}")


def wait_for_replica(ana: Person, shared: str) -> None:
    wait_until(lambda: ana.answer("log", shared)[-1]["copies"]["replicas"] == 1, 60, "the replica")


def test_restore_and_purge(ana: Person, tmp_path: Path) -> None:
    # A share that no replica holds can be purged too.
    (tmp_path / "draft").write_text("draft")
    ana.answer("share", str(tmp_path / "draft"))
    ana.answer("rm", "crew/draft", "--purge", "--yes")
    assert (ana.answer("ls"), ana.answer("ls", "--deleted")) == ([], [])

    plan = tmp_path / "plan"
    ana.answer("replica", "add", "crew", str(tmp_path / "replica"))
    share_and_replicate(ana, plan, "first")
    share_and_replicate(ana, plan, "second")
    assert ana.answer("restore", "crew/plan@1", "-m", "back")["version"] == 3
    assert ana.run("cat", "crew/plan").stdout == "first"
    wait_for_replica(ana, "crew/plan")

    ana.answer("rm", "crew/plan", "--yes")
    assert ana.answer("ls") == []
    assert error_code(ana, "restore", "crew/plan", "-m", "only for versions") == "usage"
    assert ana.answer("restore", "crew/plan")["version"] == 3
    wait_for_replica(ana, "crew/plan")

    # An id selects the deleted share, and leaves its successor alone.
    ana.answer("rm", "crew/plan", "--yes")
    (deleted,) = ana.answer("ls", "--deleted")
    share_and_replicate(ana, plan, "successor")
    ana.answer("rm", "crew/plan", "--purge", "--file-id", str(deleted["file_id"]), "--yes")
    assert (len(ana.answer("ls")), ana.answer("ls", "--deleted")) == (1, [])

    assert error_code(ana, "rm", "crew/plan@1", "--purge", "--yes") == "usage"
    ana.answer("rm", "crew/plan", "--purge", "--yes")
    assert (ana.answer("ls"), ana.answer("ls", "--deleted")) == ([], [])
    assert error_code(ana, "rm", "crew/plan", "--purge", "--yes") == "not-found"


def test_purge_one_file(ana: Person, tmp_path: Path) -> None:
    (folder := tmp_path / "site").mkdir()
    for name, text in (("passwords", "hunter2"), ("page", "first"), ("page", "second")):
        (folder / name).write_text(text)
        ana.answer("share", str(folder), "--replace")
    assert ana.answer("rm", "crew/site/passwords", "--purge", "--yes")["files"] == 1
    assert ana.run("cat", "crew/site@2/page").stdout == "first"
    assert error_code(ana, "get", "crew/site@2/passwords", "-o", str(tmp_path / "out")) == "withdrawn"
    assert error_code(ana, "rm", "crew/site@2/page", "--purge", "--yes") == "usage"


def test_a_skipped_secret_names_the_options_and_no_skipped_share(ana: Person, tmp_path: Path) -> None:
    (folder := tmp_path / "folder").mkdir()
    (folder / "poster").write_text("first")
    (folder / ".env").write_text("PASSWORD=1")
    shown = ana.run("sync", "add", "crew/campaign", str(folder)).stdout
    assert "trimaran sync answer crew/campaign share" in shown
    assert "skipped:" not in shown
    assert ana.run("cat", "crew/campaign/poster").stdout == "first"
    for command, is_paused in (("pause", True), ("resume", False)):
        assert ana.run("sync", command, "crew/campaign").returncode == 0
        assert (ana.answer("sync", "list")[0]["sync_state"] == "paused") == is_paused


@pytest.mark.parametrize("mode", ["two-way", "receive-only"])
def test_sync_add_says_how_much_space_the_history_may_take(ana: Person, tmp_path: Path, mode: str) -> None:
    (folder := tmp_path / "folder").mkdir()
    (folder / "poster").write_text("first")
    ana.answer("config", "history_size", "50M")
    command = ("sync", "add", "crew/campaign", str(folder), "--mode", mode)
    notes = ana.run(*command).stderr
    assert "grows by up to the size of each file" in notes and "50.0 MiB" not in notes
    assert ana.answer(*command)["history_budget_bytes"] == 50 << 20
    assert "history" not in ana.run(*command, "--quiet").stderr


def test_a_file_that_is_not_in_the_trash_may_be_in_the_history(ana: Person, tmp_path: Path) -> None:
    assert "trimaran restore GROUP/NAME@N/PATH" in ana.run("trash", "restore", str(tmp_path / "gone")).stderr


def test_a_send_only_folder_is_listed_and_can_be_removed(ana: Person, tmp_path: Path) -> None:
    (folder := tmp_path / "folder").mkdir()
    (folder / "poster").write_text("first")
    for wrong in (
        ("crew", "--mode=send-only"),
        ("crew/campaign", "--mode=two-way", "--exec=id"),
        ("crew/campaign", "--mode=send-only", "--exec=id"),
    ):
        assert error_code(ana, "sync", "add", wrong[0], str(folder), *wrong[1:]) == "usage"
    assert ana.answer("ls") == []

    ana.answer("sync", "add", "crew/campaign", str(folder), "--mode", "send-only")
    (listed,) = ana.answer("sync", "list")
    assert (listed["name"], listed["mode"], listed["folder"]) == ("campaign", "send-only", str(folder))
    assert ana.run("cat", "crew/campaign/poster").stdout == "first"

    ana.answer("sync", "add", "crew", str(tmp_path / "all"), "--mode", "receive-only")
    ana.answer("sync", "add", "crew/campaign", str(tmp_path / "copy"), "--mode", "receive-only")
    assert str(tmp_path / "all") in ana.run("sync", "remove", "crew/other").stderr
    assert ana.answer("sync", "remove", "crew/campaign", str(tmp_path / "copy"))["folders"] == [
        str(tmp_path / "copy")
    ]

    # The name of a group also covers the folders of its single shares.
    assert ana.answer("sync", "remove", "crew")["folders"] == [str(tmp_path / "all"), str(folder)]
    assert ana.answer("sync", "list") == []
    assert error_code(ana, "sync", "remove", "crew/campaign") == "not-synced"
    assert ana.run("cat", "crew/campaign/poster").stdout == "first"


def test_sync_asks_on_a_terminal_before_it_first_publishes_a_folder(ana: Person, tmp_path: Path) -> None:
    (folder := tmp_path / "folder").mkdir()
    (folder / "poster").write_text("first")
    command = ("sync", "add", "crew/campaign", str(folder))

    assert "[y/N]" in ana.on_terminal(*command, typed="n\n")
    assert (ana.answer("sync", "list"), ana.answer("ls")) == ([], [])

    ana.on_terminal(*command, typed="y\n")
    assert ana.run("cat", "crew/campaign/poster").stdout == "first"
    assert "[y/N]" not in ana.on_terminal(*command, "--exclude=*.iso", typed="n\n")
    assert [(row["mode"], row["exclude"]) for row in ana.answer("sync", "list")] == [("two-way", ["*.iso"])]


def test_a_mass_deletion_needs_its_own_option(ana: Person, tmp_path: Path) -> None:
    (site := tmp_path / "site").mkdir()
    (site / "index.html").write_text("page")
    ana.answer("share", str(site))
    (site / "index.html").unlink()

    assert error_code(ana, "share", str(site), "--replace", "--force") == "mass-deletion"
    assert ana.answer("share", str(site), "--replace", "--allow-mass-deletion")["version"] == 2


def test_a_file_is_rejected_as_a_destination_folder(ana: Person, tmp_path: Path) -> None:
    (file := tmp_path / "file").write_text("mine")
    for command in ("sync", "replica"):
        for path in (file, file / "below"):
            assert error_code(ana, command, "add", "crew", str(path)) == "usage"
        assert ana.answer(command, "list") == []


def test_key_create_prints_only_the_key_on_stdout(ana: Person, tmp_path: Path) -> None:
    key = ana.run("key", "create", "crew", "--name", "ci").stdout
    assert Person(tmp_path / "job", variables={"TRIMARAN_KEY": key}).answer("ls", "crew") == []


def test_status_prints_labelled_rows(ana: Person, tmp_path: Path) -> None:
    (tmp_path / "plan").write_text("A group without files has no redundancy row.")
    ana.answer("share", str(tmp_path / "plan"))
    ana.answer("sync", "add", "crew", str(tmp_path / "synced"))
    wait_until(lambda: ana.answer("sync", "list")[0]["sync_state"] == "up-to-date", 60, "the first scan")
    rows = dict(re.findall(r"^(\S.*?) {3,}(.*)$", ana.run("status").stdout, re.MULTILINE))
    assert rows.keys() - {"Network"} == {"User", "Daemon", "Trackers", "Safety", "History", "Sync"}
    assert rows["User"] == "ana on laptop"
    assert rows["Trackers"].startswith("1 of 1 online; failover needs 3")
    assert rows["Sync"] == f"crew in {tmp_path / 'synced'} (receive-only): up to date, 1 share present"
