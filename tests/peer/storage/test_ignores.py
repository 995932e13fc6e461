"""Ignore files mean what they mean to Git, and a hostile one can neither stall a scan nor expose files."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from peer.patterns import Patterns, compile_ignore_file
from peer.storage.ignores import IGNORE_FILE, Ignores
from peer.storage.tree_walk import ScanOptions, scan
from testkit.files import write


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
    assert scanned_files(write(tmp_path, {IGNORE_FILE: "#include .gitignore"})) == set(expected.split())


def test_hostile_and_malformed_patterns_match_nothing(tmp_path: Path) -> None:
    rules = ("\ufeffdiary", "*a" * 100 + "*b", "[z-a]", "bin\\", "!", "!.git", "!env")
    files = dict.fromkeys(("a" * 250, "diary", ".git/config", "env/pyvenv.cfg"), "")
    write(tmp_path, files | {IGNORE_FILE: "\r\n".join(rules)})
    assert scanned_files(tmp_path) == {"a" * 250}
    assert "env/pyvenv.cfg" in scanned_files(tmp_path, "!env")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp1252"])
def test_an_ignore_file_can_have_the_encodings_that_windows_writes(tmp_path: Path, encoding: str) -> None:
    write(tmp_path, dict.fromkeys(("Gehälter.txt", "x.log", "readme"), ""))
    (tmp_path / IGNORE_FILE).write_bytes("Gehälter.txt\r\n*.log\r\n".encode(encoding))
    assert scanned_files(tmp_path) == {"readme"}


@pytest.mark.parametrize(
    "rules", ["a\n" * 1001, "#" * 70_000, "**/a/" * 4, "a\0\n\0"], ids=["many", "large", "deep", "UTF-16"]
)
def test_an_unusable_ignore_file_holds_its_own_directory(tmp_path: Path, rules: str) -> None:
    write(tmp_path, {f"docs/{IGNORE_FILE}": rules, "docs/diary": "", "readme": ""})
    assert scanned_files(tmp_path) == {"readme", f"docs/{IGNORE_FILE}"}
    assert [issue.code for issue in scan(tmp_path, ScanOptions()).issues.values()] == ["ignore-file"]


def receive_rules(root: Path, rules: str) -> None:
    with Ignores(root).protecting([f"{root.name}/{IGNORE_FILE}"]):
        write(root, {IGNORE_FILE: rules})


def test_consent_to_a_directory_does_not_cover_what_is_exposed_in_it_later(tmp_path: Path) -> None:
    write(tmp_path, {IGNORE_FILE: "out\ndiary", "docs/out/diary": "", "docs/out/readme": ""})
    receive_rules(tmp_path, "diary")
    receive_rules(tmp_path, "")
    Ignores(tmp_path).release([f"{tmp_path.name}/docs/out"])
    assert scanned_files(tmp_path) == {"docs/out/readme"}


def test_a_rule_that_returns_during_a_scan_exposes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, {IGNORE_FILE: "diary", "docs/diary": ""})
    receive_rules(tmp_path, "other")

    def compile_slowly(lines: tuple[str, ...]) -> Patterns:
        patch.undo()
        receive_rules(tmp_path, "diary")
        return compile_ignore_file(lines)

    with monkeypatch.context() as patch:
        patch.setattr("peer.storage.ignores.compile_ignore_file", compile_slowly)
        assert not scanned_files(tmp_path)
