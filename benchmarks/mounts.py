"""Times `trimaran mount` beside sshfs and `rclone mount` over SFTP, all with their default settings.

    python -m benchmarks.mounts [--only SCENARIO,...] [--scale S] [--rounds N]

`benchmarks.office` describes the machines. Each round has a new mount and content of its own, and the time to mount
is not counted. The options and the exit code are the same as in the versions benchmark.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from benchmarks.contenders.ssh import SSHD, start_sshd
from benchmarks.office import Office, opened
from benchmarks.scenarios import MIB, Measurement, Scenarios, Trial, run_scenarios, write_random
from benchmarks.survey import Work, compare, python, scaled, share, shell, tree_names, write_files
from testkit.network_namespaces import Unavailable
from trimaran.home import lock_holder

# Each command has a mount namespace of its own, so the timed program starts the mount itself.
MOUNT = """
import atexit, os, subprocess, time
os.makedirs('mnt', exist_ok=True)
mount = subprocess.Popen({!r}.split(), stdout=subprocess.DEVNULL)
atexit.register(lambda: (mount.terminate(), mount.wait()))
while not os.path.ismount('mnt'):
    assert mount.poll() is None
    time.sleep(0.05)
"""
OURS = "trimaran mount crew mnt"


@contextmanager
def office_with_sftp(folder: Path) -> Iterator[tuple[Office, dict[str, str]]]:
    """Yield the office, and the commands that mount its files in the other ways."""
    if missing := [name for name in ("sshfs", "rclone", SSHD) if not shutil.which(name)]:
        raise Unavailable(f"not installed: {', '.join(missing)}")
    with opened(folder) as office:
        server, port = start_sshd(folder, office.teams["Trimaran"].people["ana"].host)
        try:
            sftp = f"--sftp-host {office.address} --sftp-port {port} --sftp-user root --sftp-key-file {folder}/key"
            yield (
                office,
                {
                    "sshfs": f"sshfs -f -F {folder}/ssh.conf seeder:{office.files} mnt",
                    "rclone": f"rclone mount :sftp:{office.files} mnt {sftp}",
                },
            )
        finally:
            server.kill()


def through(command: str, name: str, work: str) -> Work:
    return python(
        name,
        MOUNT.format(command),
        f"subprocess.run({work!r}, shell=True, check=True, stdout=subprocess.DEVNULL)",
    )


def far_away(trial: Trial) -> Iterator[Measurement]:
    with office_with_sftp(trial.folder) as (office, others):
        listed, read = scaled(trial, 20_000), scaled(trial, 1_000)
        layouts = {
            "tree": tree_names(listed),
            "flat": [f"{number}.py" for number in range(listed)],
            "small": tree_names(read),
        }
        for name, paths in layouts.items():
            for turn in range(trial.rounds):
                write_files(office.files / f"{name}{turn}", paths)
                share(office, f"{name}{turn}")
        for what, work in (
            (f"`ls -lR` of {listed:,} files, 20 in each directory", "ls -lR mnt/tree%"),
            (f"`ls -l` of {listed:,} files in one directory", "ls -l mnt/flat%"),
            (f"reading {read:,} small files in turn", "find mnt/small% -type f | xargs cat"),
        ):
            baselines = {title: through(command, "far", work) for title, command in others.items()}
            yield compare(office, trial.rounds, what, through(OURS, "far", work), baselines)


def sequential(trial: Trial) -> Iterator[Measurement]:
    with office_with_sftp(trial.folder) as (office, others):
        for name in (f"{kind}{turn}" for kind in ("mount", "cat") for turn in range(trial.rounds)):
            write_random(office.files / name, scaled(trial, 1024) * MIB)
            share(office, name)
        baselines = {title: through(command, "ben", "cat mnt/mount%") for title, command in others.items()}
        baselines["`trimaran cat`"] = shell("ben", "trimaran cat crew/cat% >/dev/null")
        found = compare(
            office, trial.rounds, "reading 1 GiB", through(OURS, "ben", "cat mnt/mount%"), baselines
        )
        yield replace(found, goal=found.others["`trimaran cat`"] / 0.7)


def memory(trial: Trial) -> Iterator[Measurement]:
    with opened(trial.folder) as office:
        team, first = office.teams["Trimaran"], 0.0
        team.shell("ana", "trimaran config history_size 1M")
        for gigabytes in (2, 20):
            write_random(office.files / f"{gigabytes}", scaled(trial, 1000 * gigabytes) * 10**6)
            share(office, f"{gigabytes}")
            code = f"os.system('cat mnt/{gigabytes} >/dev/null'); print(open(f'/proc/{{mount.pid}}/status').read())"
            status = team.output("ben", "python", "-c", MOUNT.format(OURS) + code)
            daemon = lock_holder(team.people["ben"].home)
            assert daemon is not None
            mount_mb, daemon_mb = peak_mb(status), peak_mb(Path(f"/proc/{daemon.pid}/status").read_text())
            first = first or mount_mb + daemon_mb
            yield Measurement(
                f"MB of peak memory for a file of {gigabytes} GB",
                mount_mb + daemon_mb,
                1.5 * first,
                f"the mount: {mount_mb:.0f}",
            )


def peak_mb(status: str) -> float:
    return int(status.partition("VmHWM:")[2].split()[0]) / 1000


SCENARIOS: Scenarios = {"far-away": far_away, "sequential": sequential, "memory": memory}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("mounts", __doc__, SCENARIOS))
