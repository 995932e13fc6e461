"""End-to-end transfers of real data. `TRIMARAN_FULL=1` selects the full sizes, which take minutes and gigabytes.

The scenarios are two seeders at once, resuming after SIGKILL, and three leechers behind one slow seeder. CI runs
them at smaller sizes, in `tests/peer/session/test_share_and_get.py` and `tests/peer/download/test_interruptions.py`.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import signal
import subprocess
import sysconfig
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from rig import CLEAN, COMMAND, Person, staged_bytes, wait_for

from testkit.files import paths_below

MakePerson = Callable[[str], Person]
FULL = bool(os.environ.get("TRIMARAN_FULL"))
MIB = 1 << 20
FILE_BYTES = 1024 * MIB if FULL else 96 * MIB
RESUMED_BYTES = 512 * MIB if FULL else 32 * MIB
RESUMED_RATE = "20M" if FULL else "3M"
# Without a limit, a small transfer ends before a busy machine has scheduled both seeders fairly.
EACH_SEEDERS_RATE = "0" if FULL else "20M"
SWARM_BYTES = 256 * MIB if FULL else 64 * MIB

pytestmark = [pytest.mark.long, pytest.mark.timeout(900 if FULL else 240)]


def random_file(path: Path, size_bytes: int) -> Path:
    with path.open("wb") as file:
        for _ in range(size_bytes // MIB):
            file.write(os.urandom(MIB))
    return path


def sum_of(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def sums_of(folder: Path) -> dict[str, str]:
    """Return the hash and executable bit of each file below a folder, and a marker for each subfolder."""
    return {
        path.relative_to(folder).as_posix(): (
            "folder" if path.is_dir() else f"{sum_of(path)} {path.stat().st_mode & 0o100}"
        )
        for path in paths_below(folder)
        if not path.is_symlink()
    }


def library(folder: Path) -> Path:
    """Copy Python's standard library: all of it in a full run, and otherwise only its sources."""
    real = Path(sysconfig.get_path("stdlib"))
    copy = folder / "library"
    left_out = (
        ("site-packages", "dist-packages")
        if FULL
        else ("site-packages", "dist-packages", "__pycache__", "test*")
    )
    # Some installations have links that point outside the folder, which `share` rejects.
    shutil.copytree(real, copy, symlinks=False, ignore=shutil.ignore_patterns(*left_out))
    return copy


def group_of(owner: Person, group: str, *others: Person) -> None:
    owner.ok("group", "create", group)
    for member in others:
        member.ok("group", "join", group)
        owner.ok("member", "accept", group, member.name)


def uploaded(person: Person) -> int:
    return sum(row["uploaded_bytes"] for row in person.ok("transfer", "list"))


def test_a_folder_and_a_large_file_from_two_seeders(person: MakePerson, tmp_path: Path) -> None:
    ana, ben, cho = person("two-ana"), person("two-ben"), person("two-cho")
    group_of(ana, "two", ben, cho)
    folder = library(tmp_path)
    file = random_file(tmp_path / "large.bin", FILE_BYTES)
    for seeder in (ana, ben):
        seeder.start_peer("--limit-upload", EACH_SEEDERS_RATE)
        seeder.ok("share", str(folder), "--group", "two", timeout_seconds=600)
        seeder.ok("share", str(file), "--group", "two", timeout_seconds=600)
    assert {share["name"]: share["seeders"] for share in cho.ok("ls", "two")} == {
        "library": 2,
        "large.bin": 2,
    }
    for name in ("library", "large.bin"):
        got = cho.ok("get", f"two/{name}", "-o", str(tmp_path / "out"), timeout_seconds=600)
        assert got["received_bytes"] + got["reused_bytes"] >= got["size_bytes"]
        shares = sorted(source["bytes"] / got["received_bytes"] for source in got["sources"])
        assert len(shares) == 2, got["sources"]
        assert shares[0] >= 0.30, (name, got["sources"])
    assert sum_of(tmp_path / "out" / "large.bin") == sum_of(file)
    assert sums_of(tmp_path / "out" / "library") == sums_of(folder)


def test_download_killed_halfway_fetches_only_the_rest(person: MakePerson, tmp_path: Path) -> None:
    ana, ben, cho = person("kill-ana"), person("kill-ben"), person("kill-cho")
    group_of(ana, "kill", ben, cho)
    file = random_file(tmp_path / "file.bin", RESUMED_BYTES)
    for seeder in (ana, ben):
        seeder.start_peer()
        seeder.ok("share", str(file), "--group", "kill", timeout_seconds=600)
    argv = ("get", "kill/file.bin", "-o", str(tmp_path / "out"))
    first = subprocess.Popen(
        [COMMAND, *argv, "--limit-download", RESUMED_RATE, "--json"],
        env=CLEAN | cho.environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        wait_for(
            lambda: staged_bytes(tmp_path / "out", file) >= RESUMED_BYTES / 2, "half of the file", seconds=120
        )
    finally:
        first.send_signal(signal.SIGKILL)
        first.wait()
    assert not (tmp_path / "out" / "file.bin").exists(), "it was too quick to be killed in the middle"
    kept_bytes = staged_bytes(tmp_path / "out", file)
    assert kept_bytes < RESUMED_BYTES * 0.85
    before = uploaded(ana) + uploaded(ben)
    # Any limit turns off the endgame, which would request some of the last pieces from both seeders.
    got = cho.ok(*argv, "--limit-download", "500M", timeout_seconds=600)
    sent_again = uploaded(ana) + uploaded(ben) - before
    assert sum_of(Path(got["path"])) == sum_of(file)
    assert sent_again < RESUMED_BYTES * 0.55, f"{sent_again / RESUMED_BYTES:.0%} were sent in the second run"
    assert got["received_bytes"] <= RESUMED_BYTES - kept_bytes
    assert got["reused_bytes"] >= kept_bytes


def test_downloaders_help_each_other_behind_a_slow_seeder(person: MakePerson, tmp_path: Path) -> None:
    ana = person("swarm-ana")
    downloaders = [person(f"swarm-{name}") for name in ("ben", "cho", "dan")]
    group_of(ana, "swarm", *downloaders)
    file = random_file(tmp_path / "file.bin", SWARM_BYTES)
    seeder = ana.start_peer("--limit-upload", "20M")["peer_id"]
    ana.ok("share", str(file), "--group", "swarm", timeout_seconds=600)
    reports: list[dict[str, object]] = []

    def get(someone: Person) -> None:
        done = someone.run("get", "swarm/file.bin", "-o", str(tmp_path / someone.name), timeout_seconds=600)
        reports.append(json.loads(done.out) if done.code == 0 else {"failed": done})

    threads = [threading.Thread(target=get, args=(downloader,)) for downloader in downloaders]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all("path" in report for report in reports), reports
    sources = [source for report in reports for source in report["sources"]]  # type: ignore[attr-defined]
    whole = sum(source["bytes"] for source in sources)
    helped = sum(source["bytes"] for source in sources if source["peer_id"] != seeder)
    assert whole >= 3 * SWARM_BYTES
    assert helped >= 0.40 * whole, f"only {helped / whole:.0%} came from other downloaders"
    for someone in downloaders:
        assert sum_of(tmp_path / someone.name / "file.bin") == sum_of(file)
