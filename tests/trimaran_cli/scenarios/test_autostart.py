"""The autostart service file is valid for systemd and launchd, and can be removed completely."""

from __future__ import annotations

import plistlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from trimaran.system.autostart import disable_autostart, enable_autostart, install_launcher


@pytest.fixture(autouse=True)
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    home = tmp_path / 'a "home" with 100%'
    unit = Path(enable_autostart(home))
    assert (unit.parent / "default.target.wants" / unit.name).resolve() == unit
    checked = subprocess.run(
        ["systemd-analyze", "verify", "--name", "--man=no", str(unit)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert unit.name not in checked.stderr, checked.stderr
    disable_autostart(home)
    assert [path for path in (tmp_path / "config").rglob("*") if not path.is_dir()] == []


def test_launchd_gets_a_plist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    agent = plistlib.loads(Path(enable_autostart(tmp_path / "home")).read_bytes())
    assert agent["EnvironmentVariables"] == {"TRIMARAN_HOME": str(tmp_path / "home")}
    assert agent["RunAtLoad"]


def test_the_launcher_quotes_the_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    entry = install_launcher(Path('/a "b" $c 1%\nd')).read_text()
    assert r'''"ui" "--home" "/a \\"b\\" \\$c 1%%\nd"''' + "\n" in entry
