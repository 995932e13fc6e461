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
