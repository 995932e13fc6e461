"""The folder campaign notices each kind of violation, and accepts what the users have asked for."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from chaos_tests.folders import observer, product
from chaos_tests.folders.checks import CHECKS, DeviceView, Observation
from chaos_tests.folders.disks import Tree
from chaos_tests.folders.ledger import Ledger, file_numbers
from chaos_tests.folders.product import Process, Product, Rejected
from chaos_tests.folders.versions import why_not_equal, why_not_gone
from chaos_tests.folders.violation import Violation
from testkit.processes import ROOT


class Scene:
    """Ana has saved and published raw/a, and Ben has received it. A test changes what is then seen of Ben."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self.content = self.ledger.new_content()
        self.ledger.record_change("ana", [], [self.content])
        self.disk: Tree = {"raw/a": self.content}
        self.version: Tree | None = dict(self.disk)
        self.ledger.record_paths(self.disk)
        self.elsewhere = {self.content}

    def save(self, path: str) -> None:
        content = self.disk[path] = self.ledger.new_content()
        self.ledger.record_change("ben", [], [content])

    def broken_checks(self, **fields: object) -> list[str]:
        lists = ("include", "exclude", "conflicts", "ignored", "unpublished", "missing")
        status = {"folder": "/work", "sync_state": "up-to-date", **{name: [] for name in lists}, **fields}
        files = [content for content in self.disk.values() if isinstance(content, bytes)]
        ben = DeviceView("ben", status, self.disk, self.version, set(file_numbers(files)), earlier_files={0})
        seen = Observation(self.ledger, [ben], stored={*files, *self.elsewhere}, published={self.content})
        return [name for name, check in CHECKS.items() if list(check(seen))]


@pytest.fixture
def scene() -> Scene:
    scene = Scene()
    assert not scene.broken_checks()
    return scene


@pytest.mark.parametrize("state", ["up-to-date", "partial"])
def test_an_unpublished_file_must_be_listed(scene: Scene, state: str) -> None:
    scene.save("raw/b")
    assert scene.broken_checks(sync_state=state) == ["true-status"]
    assert scene.broken_checks(sync_state=state, unpublished=["/work/ra"]) == ["true-status"]
    assert scene.broken_checks(conflicts=[{"path": "/work/raw/b", "code": "conflict"}]) == ["true-status"]
    assert not scene.broken_checks(sync_state=state, unpublished=["/work/raw/b"])
    assert not scene.broken_checks(sync_state=state, conflicts=[{"path": "/work/raw", "code": "unreadable"}])
    assert not scene.broken_checks(sync_state="syncing")


@pytest.mark.parametrize("version", [{"raw/a": b"newer"}, {"raw/a": "a link"}, {}, None])
def test_the_disk_must_equal_the_version(scene: Scene, version: Tree | None) -> None:
    scene.version = version
    assert scene.broken_checks() == ["true-status"]


@pytest.mark.parametrize("selection", [{"exclude": ["/raw"]}, {"include": ["/notes"]}])
def test_a_deselected_file_may_be_absent_but_new_work_must_be_listed(
    scene: Scene, selection: dict[str, Any]
) -> None:
    scene.disk.clear()
    assert not scene.broken_checks(**selection)
    scene.save("raw/b")
    assert scene.broken_checks(**selection) == ["true-status"]


def test_only_a_deletion_lets_a_file_disappear(scene: Scene) -> None:
    scene.disk, scene.version = {}, {}
    scene.ledger.record_change("ana", [scene.content], [scene.content])  # A move.
    assert scene.broken_checks() == ["no-deletion"]
    edited = scene.ledger.new_content(0)
    scene.elsewhere = {edited}
    scene.ledger.record_change("ana", [scene.content], [edited])
    assert scene.broken_checks() == ["no-deletion"]
    scene.elsewhere = set()
    scene.ledger.record_change("ana", [edited], [])
    assert not scene.broken_checks()


def test_content_must_be_on_some_disk_as_a_file_or_as_all_of_its_chunks(scene: Scene) -> None:
    scene.disk.clear()
    scene.elsewhere = {scene.content[:40], scene.content[40:]}
    assert not scene.broken_checks(exclude=["/raw"])
    scene.elsewhere = {scene.content[:40]}
    assert scene.broken_checks(exclude=["/raw"]) == ["no-loss"]


def test_a_version_arrives_as_it_was_published_or_is_on_no_disk(scene: Scene) -> None:
    assert not why_not_equal(scene.disk, dict(scene.disk))
    others: list[Tree] = [{}, {"raw/a": b"other"}, scene.disk | {"extra": b""}]
    assert all(why_not_equal(scene.disk, fetched) for fetched in others)
    assert why_not_gone(scene.disk, {scene.content[:40], scene.content[40:]})
    assert not why_not_gone(scene.disk, {scene.content[:40]})


def test_only_a_persistent_problem_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observer, "POLL_SECONDS", 0.01)
    problems = [[], ["wrong"], ["wrong"]]
    monkeypatch.setitem(CHECKS, "planted", lambda _: iter(problems.pop()))
    observer.Observer([], Ledger()).check(goals=(), wait_seconds=0)
    assert not problems
    monkeypatch.setattr(observer, "PATIENCE_SECONDS", 0.05)
    monkeypatch.setitem(CHECKS, "planted", lambda _: iter(["wrong"]))
    with pytest.raises(Violation, match="planted: wrong"):
        observer.Observer([], Ledger()).check(goals=(), wait_seconds=0)


class Shell(Product):
    """Runs each command as a shell script."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.children: list[subprocess.Popen[bytes]] = []

    def spawn(self, words: Sequence[str], environment: Mapping[str, str]) -> Process:
        stdout, stderr = self._folder / "out", self._folder / "err"
        with stdout.open("wb") as out, stderr.open("wb") as err:
            self.children.append(subprocess.Popen(["sh", "-c", *words], stdout=out, stderr=err))
        return Process(self.children[-1].pid, stdout, stderr)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    shell = Shell(tmp_path)
    yield shell
    for child in shell.children:
        child.kill()
        child.wait()


ERROR = """echo '{"error":{"code":"some-code","message":"No."}}' >&2"""


@pytest.mark.parametrize("script", ["exec sleep 60", "kill -9 $$", f"{ERROR}; exit 1"])
def test_a_command_that_hangs_or_crashes_has_not_answered(
    shell: Shell, script: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(product, "ANSWER_SECONDS", 0.5)
    with pytest.raises(Violation, match=r"^answers: "):
        shell.run([script], {})


def test_an_error_is_an_answer(shell: Shell) -> None:
    with pytest.raises(Rejected, match="some-code"):
        shell.run([f"{ERROR}; exit 5"], {})


def test_a_run_imports_none_of_the_product() -> None:
    code = "import sys, chaos_tests.folders.run; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    packages = {module.partition(".")[0] for module in modules}
    assert not packages & {"cluster", "peer", "state_machine", "trimaran", "trimaran_cli"}
