"""Static checks of the systemd units, including `systemd-analyze verify` if it is installed."""

from __future__ import annotations

import configparser
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

UNITS = Path(__file__).parents[2] / "deploy" / "systemd"
SERVICES = sorted(UNITS.glob("*.service"))


def read(unit: Path) -> configparser.ConfigParser:
    parser = configparser.ConfigParser(
        strict=False, interpolation=None, delimiters=("=",), comment_prefixes=("#",)
    )
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read(unit)
    return parser


@pytest.mark.parametrize(
    ("name", "drop_in"), [*((unit.name, "") for unit in SERVICES), ("trimaran-peer.service", "mirror.conf")]
)
def test_systemd_accepts_the_unit(name: str, drop_in: str, tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd is not installed here")
    # systemd requires the executable to exist, so replace its path with that of a stub.
    program = tmp_path / "trimaran"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    copy = tmp_path / name
    text = "".join((UNITS / filename).read_text() for filename in (name, drop_in) if filename)
    copy.write_text(text.replace("/opt/trimaran/bin/trimaran", str(program)))
    run = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(copy)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    complaints = [line for line in run.stderr.splitlines() if name in line]
    assert run.returncode == 0, run.stderr
    assert complaints == []


@pytest.mark.parametrize("unit", SERVICES, ids=lambda unit: unit.name)
def test_unit_runs_a_known_command_as_a_dedicated_user(unit: Path) -> None:
    service = read(unit)["Service"]
    users = (UNITS / "trimaran.sysusers.conf").read_text()
    assert f"u {service['User']} " in users
    assert service["User"] != "root"
    assert service["ExecStart"].split()[1:3] in (
        ["tracker", "run"],
        ["start", "--foreground"],
        ["cluster", "snapshot"],
    )
    assert service["NoNewPrivileges"] == "yes"


def test_stop_timeout_allows_a_leadership_transfer() -> None:
    service = read(UNITS / "trimaran-tracker.service")["Service"]
    assert service["Type"] == "notify"
    assert int(service["TimeoutStopSec"].removesuffix("s")) > 10


def test_service_manager_is_notified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from trimaran.system.autostart import notify_service_manager

    address = tmp_path / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(address))
        manager.settimeout(5)
        monkeypatch.setenv("NOTIFY_SOCKET", str(address))
        notify_service_manager("READY=1")
        assert manager.recv(64) == b"READY=1"
    notify_service_manager("STOPPING=1")  # A closed socket must not raise.
    monkeypatch.delenv("NOTIFY_SOCKET")
    notify_service_manager("READY=1")
