"""What `restore` tells the user to do next."""

from __future__ import annotations

from pathlib import Path

from testkit.cli_users import Person


def test_restore_without_a_version_points_to_the_history(ana: Person, tmp_path: Path) -> None:
    (notes := tmp_path / "notes").write_text("first")
    ana.answer("share", str(notes), "--group", "crew")
    done = ana.run("restore", "crew/notes")
    assert done.returncode == 3
    assert "trimaran log crew/notes" in done.stderr
    assert "@N" in done.stderr


def test_restore_says_how_to_update_a_working_copy(ana: Person, tmp_path: Path) -> None:
    (plan := tmp_path / "plan").write_text("first")
    ana.answer("share", str(plan), "--group", "crew")
    ana.answer("get", "crew/plan@1", "--output", str(tmp_path / "keeps version 1 available"))
    plan.write_text("second")
    ana.answer("share", str(plan), "--group", "crew", "--replace")
    assert "get --replace" not in ana.run("restore", "crew/plan@2").stderr, "nothing was changed"
    done = ana.run("restore", "crew/plan@1")
    assert done.returncode == 0, done.stderr
    assert plan.read_text() == "second"
    assert "get --replace" in done.stderr
