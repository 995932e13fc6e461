"""Ignore files mean what they mean to Git, and a hostile one can neither stall a scan nor expose files."""

from __future__ import annotations

import itertools
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from peer.storage.ignores import IGNORE_FILE
from peer.storage.tree_walk import ScanOptions, scan
from testkit.files import write
from trimaran.errors import TrimaranError


def scanned_files(root: Path, *exclude: str) -> set[str]:
    return {path.partition("/")[2] for path in scan(root, ScanOptions(exclude=exclude)).files} - {IGNORE_FILE}


@pytest.mark.skipif(not shutil.which("git"), reason="optional: needs git")
def test_random_rules_ignore_the_same_files_as_in_git(tmp_path: Path) -> None:
    rng, parts = random.Random(0), ("a", "b", "ab", "*", "**", "*b", "a*", "*a*b*", "?", "[ab]", "*.c")

    def line() -> str:
        body = "/".join(rng.sample(parts, rng.choice((1, 1, 2, 3))))
        return rng.choice(("", "", "!")) + rng.choice(("", "/")) + body + rng.choice(("", "", "/", " "))

    files = dict.fromkeys(("ab", "x.c", "a/ab", "a/b/a", "a/b/aab.c", "b/b", "b/a/ab/b"), "")
    for number in range(150):
        rules = {path: "\n".join(line() for _ in range(3)) for path in (".gitignore", "a/.gitignore")}
        write(tmp_path / str(number), files | rules)
    command = "git init -q && git ls-files --others --exclude-per-directory=.gitignore"
    expected = subprocess.check_output(
        ["/bin/sh", "-c", command], cwd=tmp_path, env={"PATH": os.environ["PATH"]}, text=True
    )
    found = scan(tmp_path, ScanOptions(git=["skip-ignored"]))
    assert {path.partition("/")[2] for path in found.files} == set(expected.split())
    assert scanned_files(write(tmp_path, {IGNORE_FILE: "#include .gitignore"})) == set(expected.split())


def test_long_comments_and_a_directory_with_a_similar_name_hold_nothing(tmp_path: Path) -> None:
    write(tmp_path, {IGNORE_FILE: f"#include{' ' * 60_000}/", "trimaran-ignore/readme": ""})
    assert scanned_files(tmp_path) == {"trimaran-ignore/readme"}


def test_hostile_and_malformed_patterns_match_nothing(tmp_path: Path) -> None:
    rules = ("\ufeffdiary", "*a" * 100 + "*b", "[z-a]", "bin\\", "!", "!.git", "!env")
    files = dict.fromkeys(("a" * 250, "diary", ".git/config", "env/pyvenv.cfg"), "")
    write(tmp_path, files | {IGNORE_FILE: "\r\n".join(rules)})
    assert scanned_files(tmp_path) == {"a" * 250}
    assert "env/pyvenv.cfg" in scanned_files(tmp_path, "!env")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp1252", "utf-16"])
def test_an_ignore_file_can_have_the_encodings_that_windows_writes(tmp_path: Path, encoding: str) -> None:
    write(tmp_path, dict.fromkeys(("Gehälter.txt", "x.log", "readme"), ""))
    (tmp_path / IGNORE_FILE).write_bytes("Gehälter.txt\r\n*.log\r\n".encode(encoding))
    assert scanned_files(tmp_path) == {"readme"}


@pytest.mark.parametrize(
    "rules",
    ["a\n" * 1001, "#" * 70_000, "**/a/" * 4, "notes.txt\r\nother.txt\r\na\0\n\0"],
    ids=["many", "large", "deep", "partly UTF-16"],
)
def test_an_unusable_ignore_file_holds_its_own_directory(tmp_path: Path, rules: str) -> None:
    write(tmp_path, {f"docs/{IGNORE_FILE}": rules, "docs/diary": "", "readme": ""})
    assert scanned_files(tmp_path) == {"readme", f"docs/{IGNORE_FILE}"}
    assert [issue.code for issue in scan(tmp_path, ScanOptions()).issues.values()] == ["ignore-file"]


@pytest.mark.parametrize(
    ("rules", "private"),
    [
        ("Gehälter/", "Geha\u0308lter/pay.csv"),
        ("Geha\u0308lter/", "Gehälter/pay.csv"),
        ("pay[[:digit:]].csv", "pay1.csv"),
        ("other\rpay.csv\r", "pay.csv"),
    ],
)
def test_a_rule_applies_in_any_unicode_form_and_with_named_classes(
    tmp_path: Path, rules: str, private: str
) -> None:
    write(tmp_path, {IGNORE_FILE: rules, private: "", "readme": ""})
    assert scanned_files(tmp_path) == {"readme"} and not scan(tmp_path, ScanOptions()).issues


NEAR_MISSES = [
    ("  pay.csv", "pay.csv"),
    ("\ufeffpay.csv", "pay.csv"),
    ('"pay.csv" ', "pay.csv"),
    ("\u201cpay.csv\u201d", "pay.csv"),
    ("pay.csv  # salaries", "pay.csv"),
    ("./pay.csv", "pay.csv"),
    (".\\hr\\pay.csv", "hr/pay.csv"),
    ("hr\\", "hr/pay.csv"),
    ("HR/", "hr/pay.csv"),
    ("*.csv", "PAY.CSV"),
    ("GEHÄLTER", "Geha\u0308lter/pay.csv"),
    ("pay [final].csv", "pay [final].csv"),
    ("*.{csv,xlsx}", "pay.xlsx"),
    ("notes.txt, pay.csv", "pay.csv"),
    ("work/hr/pay.csv", "hr/pay.csv"),
    ("../work/*.csv", "pay.csv"),
    ("ROOT/pay.csv", "pay.csv"),
    ("pay.csv", "pay.csv."),
    ("pay.csv", "pay.csv.tmp123"),
    ("*.csv", "pay.csv.bak"),
]


@pytest.mark.parametrize(("line", "private"), NEAR_MISSES)
@pytest.mark.parametrize("is_option", [False, True])
def test_a_line_that_nearly_matches_is_quoted(
    tmp_path: Path, line: str, private: str, is_option: bool
) -> None:
    root = write(tmp_path / "work", {private: "", "readme": ""})
    line = line.replace("ROOT", str(root))
    write(root, {IGNORE_FILE: "" if is_option else f"*,cover\n{line}"})
    try:
        found = scan(root, ScanOptions(exclude=[line] if is_option else []))
    except TrimaranError as error:
        assert is_option and "pattern is invalid" in error.message
        return
    assert found.files.keys() == {"work/readme", f"work/{IGNORE_FILE}"}
    (issue,) = found.issues.values()
    assert issue.code == "secrets" and repr(line) in issue.message


@pytest.mark.parametrize(
    "files",
    [
        {".trimaranignore.txt": "pay.csv"},
        {".Trimaranignore": "pay.csv"},
        {".trimaranignore.conflict-ben-20270108-120000": "pay.csv"},
        {IGNORE_FILE: "# include .gitignore", ".gitignore": "pay.csv"},
        {IGNORE_FILE: '#include ".gitignore"', "hr/.gitignore": "pay.csv"},
        {IGNORE_FILE: "#include .dockerignore", ".dockerignore": "hr"},
        {f"../{IGNORE_FILE}": "/work/hr/pay.csv"},
    ],
    ids=lambda files: "+".join(files.values()),
)
def test_a_file_that_is_nearly_an_ignore_file_holds_what_it_lists(
    tmp_path: Path, files: dict[str, str]
) -> None:
    found = scan(write(tmp_path / "work", {"hr/pay.csv": "", "readme": ""} | files), ScanOptions())
    assert "work/readme" in found.files and "work/hr/pay.csv" not in found.files
    assert [issue.code for issue in found.issues.values()] == ["secrets"]


@pytest.mark.parametrize(
    "encodings", list(itertools.permutations(("utf-8", "cp1252", "utf-16"), 2)), ids="+".join
)
def test_an_ignore_file_that_two_programs_have_written_exposes_nothing(
    tmp_path: Path, encodings: tuple[str, str]
) -> None:
    names = ("Gehälter.txt", "Verträge.csv")
    write(tmp_path, dict.fromkeys(names, ""))
    lines = (f"{name}\r\n".encode(encoding) for name, encoding in zip(names, encodings, strict=True))
    (tmp_path / IGNORE_FILE).write_bytes(b"".join(lines))
    assert not scanned_files(tmp_path)
