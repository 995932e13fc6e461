"""The operators' commands write times and counts as all others do, and their hints help members, too."""

from __future__ import annotations

from pathlib import Path

from testkit.people import Person
from testkit.ports import free_ports
from trimaran.formatting import format_time


def test_a_member_whose_trackers_do_not_answer_learns_what_helps(tmp_path: Path) -> None:
    nowhere = f"http://127.0.0.1:{free_ports(1)[0]}"
    done = Person(tmp_path / "ben").run("cluster", "status", "--trackers", nowhere, "--insecure")
    assert done.returncode == 6
    assert "trimaran join" in done.stderr


def test_times_and_counts_are_for_people(ana: Person, tmp_path: Path) -> None:
    (user,) = ana.answer("cluster", "users", "list")
    assert format_time(user["registered_at"]) in ana.run("cluster", "users", "list").stdout
    saved = ana.answer("cluster", "snapshot", "save", str(tmp_path / "saved.snapshot"))
    info = ana.run("cluster", "snapshot", "info", saved["path"]).stdout
    assert f"{format_time(saved['created_at'])} by node" in info
    assert "1 user, 0 groups" in info
