"""The autostart service file is valid for systemd and launchd, and can be removed completely."""

from __future__ import annotations

import os
import plistlib
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from testkit.cli_users import Person, first_json_output
from testkit.network.ports import free_base_port
from trimaran.system.autostart import disable_autostart, enable_autostart, has_autostart, install_launcher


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


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_reads_the_values_that_were_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home, proxy = tmp_path / "a$na ${HOME} 1%\nd", 'http://ana:p"a\\$word@127.0.0.1:3128'
    python = tmp_path / "a$na 1%"
    python.symlink_to(sys.executable)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setenv("HTTPS_PROXY", proxy)
    checked = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", enable_autostart(home)],
        env=os.environ | {"SYSTEMD_LOG_LEVEL": "debug"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert f"Environment: TRIMARAN_HOME={home}\n" in checked.stdout
    assert f"Environment: HTTPS_PROXY={proxy}\n" in checked.stdout
    assert checked.returncode == 0  # systemd has found the program.


def test_launchd_gets_a_plist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    agent = plistlib.loads(Path(enable_autostart(tmp_path / "home")).read_bytes())
    assert agent["EnvironmentVariables"] == {"TRIMARAN_HOME": str(tmp_path / "home")}
    assert agent["RunAtLoad"]
    assert agent["KeepAlive"] == {"SuccessfulExit": False}


def test_the_application_bundle_is_native_and_asks_for_the_local_network(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    agent = plistlib.loads(Path(enable_autostart(tmp_path / "home")).read_bytes())
    script = install_launcher(tmp_path / "home")
    contents = tmp_path / "Applications/Trimaran.app/Contents"
    bundle = plistlib.loads((contents / "Info.plist").read_bytes())
    assert contents / "MacOS" / bundle["CFBundleExecutable"] == script
    assert bundle["LSArchitecturePriority"] == ["arm64", "x86_64"]
    assert bundle["NSLocalNetworkUsageDescription"]
    assert agent["AssociatedBundleIdentifiers"] == [bundle["CFBundleIdentifier"]]


def launchd_job(home: Path) -> Person:
    """Install the service. launchd would start its command again after every exit code but 0, even after `stop`."""
    return Person(home, variables={"XPC_SERVICE_NAME": Path(enable_autostart(home)).stem})


def test_launchd_does_not_loop_beside_another_daemon_or_after_stop(tmp_path: Path) -> None:
    ana = Person(tmp_path / "home")
    job = launchd_job(ana.home)
    other = ana.start("start", "--foreground", "--name", "ana", "--base-port", str(free_base_port(1)))
    try:
        first_json_output(other)
        beside = job.run("start", "--foreground", "--json")
        assert beside.returncode == 0 and "home-in-use" in beside.stderr
        ana.answer("stop")
    finally:
        other.stop()
    # A daemon that `stop` had to kill is started again, and must neither run nor restore the service.
    restarted = job.run("start", "--foreground")
    assert (restarted.returncode, restarted.stdout, restarted.stderr) == (0, "", "")
    assert not has_autostart(ana.home)


@pytest.mark.long
def test_launchd_does_not_loop_without_an_account(tmp_path: Path) -> None:
    ana = Person(tmp_path / "home")
    job = launchd_job(ana.home)
    try:
        assert [user.run("start", "--foreground").returncode for user in (ana, job)] == [2, 0]
        ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
        ana.answer("logout")
        assert [user.run("start", "--foreground").returncode for user in (ana, job)] == [4, 0]
    finally:
        ana.run("stop")


def test_the_launcher_quotes_the_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    entry = install_launcher(Path('/a "b" $c 1%\nd')).read_text()
    assert r'''"ui" "--home" "/a \\"b\\" \\$c 1%%\nd"''' + "\n" in entry
