"""Homes, data directories and operators' keys stay out of commits, distributions and container images."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from testkit.cli_users import ROOT, Person, first_json_output
from testkit.network.ports import free_base_port

INIT = ("tracker", "init", "--node-id", "n1", "--http", "127.0.0.1:7000", "--raft", "127.0.0.1:7100")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a Git repository with the project's build configuration and two of its modules."""
    root = tmp_path / "checkout"
    for name in ("pyproject.toml", "README.md", "LICENSE", "trimaran/version.py", "cluster/__init__.py"):
        (root / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, root / name)
    subprocess.run(["git", "init", "-q", root], check=True)
    return root


def addable_files(checkout: Path) -> list[str]:
    return subprocess.check_output(["git", "add", "--all", "--dry-run"], cwd=checkout, text=True).splitlines()


def distributed_files(checkout: Path) -> list[str]:
    """Build the wheel and the sdist, and return the names in both."""
    output = checkout.with_name("dist")
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-d", output], cwd=checkout, check=True)
    with (
        zipfile.ZipFile(next(output.glob("*.whl"))) as wheel,
        tarfile.open(next(output.glob("*.gz"))) as sdist,
    ):
        return wheel.namelist() + sdist.getnames()


def test_keys_in_a_checkout_are_neither_committed_nor_distributed(checkout: Path, tmp_path: Path) -> None:
    addable, distributed = addable_files(checkout), distributed_files(checkout)
    ana, operator = Person(checkout / "ana"), Person(tmp_path / "operator")
    (checkout / "node").mkdir()
    operator.answer(*INIT, "--data-dir", str(checkout / "node"))
    options = ("--nodes", "1", "--base-port", str(free_base_port(1)))
    trackers = operator.start("tracker", "local", "--data-dir", str(checkout / "trackers"), *options)
    try:
        first_json_output(trackers)
        ana.answer(
            "cluster", "operator", "add", "--name", "ben", "--output", "ben", "--data-dir", "trackers/n1"
        )
        ana.answer("cluster", "snapshot", "backups/", "--operator", "ben")
        ana.run("status")
    finally:
        trackers.stop()
        ana.run("stop")
    assert (ana.home / "lock").exists()
    shutil.copytree(checkout / "trackers", checkout / "cluster/copied")
    assert addable_files(checkout) == addable
    assert distributed_files(checkout) == distributed


@pytest.mark.parametrize("directory", [".", "cluster", "cluster/new/keys", "docs"])
def test_keys_are_not_stored_among_source_files(checkout: Path, tmp_path: Path, directory: str) -> None:
    """This also protects the container's build context, whose only directories are the packages."""
    (checkout / "docs").mkdir()
    (checkout / "docs/.gitignore").write_text("*.html\n")
    before = sorted(checkout.rglob("*"))
    for command in ((*INIT, "--data-dir"), ("status", "--home")):
        assert "source tree" in Person(tmp_path / "home").rejection(*command, str(checkout / directory))[1]
    assert sorted(checkout.rglob("*")) == before
