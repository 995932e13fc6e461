"""Runs the commands of the upgrade guide on the trackers of a `Team`.

The commands of Trimaran run in a shell, with the team's paths and addresses. Those of systemd and of the installers
are simulated.
"""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from testkit.hosts.guides import commands, confirmed
from testkit.upgrades.releases import Installation
from testkit.upgrades.team import WAIT_SECONDS_MAX, Member, Server, environment_for


@dataclass
class _Host:
    tracker: Server | Member
    home: Path
    data_dir: Path


class Operator:
    """Follows the guide. `trackers` are its host1, host2 and host3, and `earlier` is the release that it installs."""

    def __init__(self, directory: Path, trackers: Sequence[Server | Member], earlier: Installation) -> None:
        self._directory, self._earlier = directory, earlier
        self._hosts: dict[str, _Host] = {}
        self._variables: dict[str, str] = {}
        self._replacements = {"/var/lib/trimaran-snapshots": str(directory)}
        directory.mkdir()
        for number, tracker in enumerate(trackers, start=1):
            name = f"host{number}"
            if isinstance(tracker, Server):
                host = _Host(tracker, directory / name, tracker.data_dir)
            else:
                host = _Host(tracker, tracker.home, tracker.home / "tracker")
            self._hosts[name] = host
            settings = tomllib.loads((host.data_dir / "node.toml").read_text())
            self._replacements |= {f"{name}:7000": settings["http"], f"{name}:7100": settings["raft"]}

    def follow(self, heading: str, index: int = 0, *, on: str = "host1", revoke: Sequence[str] = ()) -> None:
        """Run a block of commands, at first on the host `on`. `revoke` has the removals that a restore repeats."""
        script = confirmed(commands("upgrade", heading, index))
        script = script.replace("--yes", " ".join(["--yes", *(f"--revoke {entry}" for entry in revoke)]))
        for line in script.splitlines():
            if line.startswith("# on "):
                on = line.removeprefix("# on ")
                continue
            for host in self._hosts.values() if on.startswith("each ") else [self._hosts[on]]:
                self._run(host, line)

    def _run(self, host: _Host, line: str) -> None:
        tracker = host.tracker
        if exported := re.fullmatch(r"export (\w+)='(.*)'", line):
            self._variables[exported[1]] = exported[2]
        elif re.fullmatch(r".*(pip|uv tool) install .*\.whl", line):
            tracker.installation = self._earlier
        elif line == "systemd-tmpfiles --create":
            host.data_dir.mkdir(mode=0o700)
        elif line == "systemctl stop trimaran-tracker" and isinstance(tracker, Server):
            tracker.stop()
        elif line == "systemctl start trimaran-tracker" and isinstance(tracker, Server):
            tracker.start(tracker.installation)
        else:
            self._run_in_shell(host, line)

    def _run_in_shell(self, host: _Host, line: str) -> None:
        line = re.sub(r"^sudo -u trimaran (--preserve-env=\w+ )?", "", line)
        paths = {"/var/lib/trimaran": str(host.data_dir), "~/.local/share/trimaran": str(host.home)}
        for old, new in (self._replacements | paths).items():
            line = line.replace(old, new)
        path = f"{host.tracker.installation.python.parent}{os.pathsep}{os.environ['PATH']}"
        done = subprocess.run(
            ["sh", "-c", line],
            env=environment_for(host.home, PATH=path, **self._variables),
            cwd=self._directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS_MAX,
            check=False,
        )
        assert done.returncode == 0, f"{line}: {done.stderr}"
