"""`--exclude` works with the values that a shell completes or expands."""

from __future__ import annotations

from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.files import write
from trimaran.errors import TrimaranError
from trimaran_cli.commands.common.exclusions import exclusions_for, reject_expanded_wildcard

FILES = {"readme": "read me", "hr/pay [1].csv": "salaries", "docs/hr/plan": "plan"}


@pytest.mark.parametrize(
    ("start", "value", "patterns"),
    [
        (".", "work/hr/", ("/hr",)),
        (".", "./hr", ("/hr",)),
        (".", "link/hr", ("/hr",)),
        (".", "~/work/hr", ("/hr",)),
        (".", "ROOT/work/hr", ("/hr",)),
        ("work", "hr/pay [1].csv", ("/hr/pay\\ \\[1\\].csv",)),
        ("work/docs", "../hr", ("/hr",)),
        ("work/docs", "hr/plan", ("/docs/hr/plan",)),
        ("work", "hr", ("hr",)),
        ("work", "*.csv", ("*.csv",)),
        ("work", "!hr", ("!hr",)),
        (".", "work", ("work",)),
    ],
)
def test_a_path_becomes_its_pattern(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: str, value: str, patterns: tuple[str, ...]
) -> None:
    (tmp_path / "link").symlink_to(write(tmp_path / "work", FILES))
    monkeypatch.chdir(tmp_path / start)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert exclusions_for(tmp_path / "work", [value.replace("ROOT", str(tmp_path))]) == patterns


@pytest.mark.parametrize(
    ("paths", "value", "is_expanded"),
    [
        ((".", "b.csv"), "a.csv", True),
        (("docs", "b.csv"), "a.csv", True),
        (("docs", "secret-2"), "secret-1", True),
        (("docs", "b.csv"), "*.tmp", False),
        (("docs", "secret-2"), "a.csv", False),
    ],
)
def test_an_expanded_wildcard_is_recognized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, paths: tuple[str, ...], value: str, is_expanded: bool
) -> None:
    monkeypatch.chdir(
        write(tmp_path, dict.fromkeys(("a.csv", "b.csv", "secret-1", "secret-2", "docs/plan"), ""))
    )
    try:
        reject_expanded_wildcard([Path(path) for path in paths], [value])
    except TrimaranError as error:
        assert is_expanded and "quotes" in error.hint
    else:
        assert not is_expanded


def test_share_and_sync_add_exclude_an_absolute_path(ana: Person, tmp_path: Path) -> None:
    ana.answer("group", "create", "paths")
    work = write(tmp_path / "work", FILES)
    assert ana.answer("share", str(work), "-g", "paths", "--exclude", str(work / "hr"))["files"] == 2
    ana.answer("sync", "add", "paths/work", str(work))
    assert ana.answer("sync", "add", "paths/work", "--exclude", str(work / "docs"))["exclude"] == [
        "/hr",
        "/docs",
    ]
