"""Boots a host, runs commands on it, and crashes it."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from testkit.processes import ROOT

IMAGES = Path(sys.prefix) / "hosts"  # The Makefile puts the root file system and the wheels here.
CLONE = "/root/trimaran"  # The copy of the repository on each host. Service users cannot enter it.
SECONDS_MAX = 600  # The limit for a script. An image build on a busy machine takes minutes.
_PRINT_LOGS = """
    journalctl --no-pager --lines 60 --unit 'trimaran*' || true
    for engine in podman docker; do
        for container in $($engine ps --all --format '{{.Names}}'); do
            echo "--- $container"
            $engine logs --tail 20 $container || true
        done
    done
"""


def wait_for(condition: Callable[[], object], what: str, seconds: float = 180) -> None:
    """Poll a condition once a second, because each check starts a process. Raises `TimeoutError`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what}: not within {seconds:g} s")
        time.sleep(1)


def _shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True, cwd=ROOT)


class Host:
    """The host `hostN` at 10.9.0.N, with a new disk that has a copy of the working tree. Call `boot` to start it."""

    def __init__(self, number: int) -> None:
        self.name, self.address = f"host{number}", f"10.9.0.{number}"
        self._disk = Path(tempfile.mkdtemp(dir=os.environ["HOSTS_SANDBOX"]))
        self._root = self._disk / "root"
        self._nspawn: subprocess.Popen[bytes] | None = None
        for name in ("root", "upper", "work", "docker", "containers"):
            (self._disk / name).mkdir()
        layers = f"lowerdir={IMAGES}/root,upperdir={self._disk}/upper,workdir={self._disk}/work"
        _shell(f"""
            mount -t overlay overlay -o {layers} {self._root}
            cp /etc/hosts {self._root}/etc/hosts
            mkdir {self.path(".")}
            git ls-files -z --cached --others --exclude-standard | tar -c --null -T - | tar -xC {self.path(".")}
            ip netns add {self.name}
            ip link add {self.name} up master lan type veth peer name eth0 netns {self.name}
            ip -n {self.name} link set lo up
            ip -n {self.name} link set eth0 up
            ip -n {self.name} address add {self.address}/24 dev eth0
            ip -n {self.name} route add default via 10.9.0.254
        """)

    def path(self, path: str) -> Path:
        """Return where the test can access a file of the host. A relative path starts at `CLONE`."""
        return self._root / Path(CLONE, path).relative_to("/")

    def boot(self) -> None:
        """Start systemd, and wait until it accepts commands."""
        cgroup = tempfile.mkdtemp(dir="/sys/fs/cgroup")
        command = [
            *("sh", "-c", f'echo $$ > {cgroup}/cgroup.procs && exec "$@"', "sh"),
            *("systemd-nspawn", "--quiet", "--boot", f"--directory={self._root}", f"--machine={self.name}"),
            *("--register=no", "--keep-unit", "--console=passive", "--link-journal=no", "--resolv-conf=off"),
            f"--network-namespace-path=/run/netns/{self.name}",
            f"--bind-ro={IMAGES}/wheels:/wheels",
            # The container engines need these permissions, and storage that is not on an overlay.
            *("--capability=CAP_NET_ADMIN", "--system-call-filter=bpf @keyring"),
            f"--bind={self._disk}/docker:/var/lib/docker",
            f"--bind={self._disk}/containers:/var/lib/containers",
        ]
        variables = {"SYSTEMD_NSPAWN_API_VFS_WRITABLE": "network", "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"}
        self._nspawn = subprocess.Popen(
            command, env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
        )
        wait_for(
            lambda: self._init_pid() and self.succeeds("systemctl is-active basic.target"),
            f"the boot of {self.name}",
        )

    def crash(self) -> None:
        """Kill all processes of the host at once. Unlike a power failure, this keeps the page cache."""
        if self._nspawn is not None:
            if pid := self._init_pid():
                os.kill(pid, signal.SIGKILL)
            self._nspawn.wait(SECONDS_MAX)
            self._nspawn = None

    def destroy(self) -> None:
        """Print the end of the trackers' and peers' logs, which pytest shows after a failure, and delete the host."""
        if self._init_pid():
            print(self.attempt(_PRINT_LOGS).stdout)
        self.crash()
        _shell(f"ip link delete {self.name}; ip netns delete {self.name}; umount {self._root}")
        shutil.rmtree(self._disk)

    def attempt(self, script: str, directory: str = ".") -> subprocess.CompletedProcess[str]:
        """Run a Bash script as root, until its first failing command. `stdout` of the result includes stderr."""
        # The shell needs its own cgroup, because cgroup v2 allows processes only in leaves.
        prologue = "mkdir -p /sys/fs/cgroup/shell; echo $$ > /sys/fs/cgroup/shell/cgroup.procs"
        command = [
            *("nsenter", "--all", f"--target={self._init_pid()}"),
            *("bash", "-euo", "pipefail", "-c", f"{prologue}; cd {Path(CLONE, directory)}\n{script}"),
        ]
        variables = {"HOME": "/root", "PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8"}
        # A pipe would stay open in any daemon that the script starts.
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            done = subprocess.run(
                ["timeout", "--signal=KILL", str(SECONDS_MAX), *command],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                check=False,
            )
            output.seek(0)
            return subprocess.CompletedProcess(script, done.returncode, output.read())

    def succeeds(self, script: str, directory: str = ".") -> bool:
        return self.attempt(script, directory).returncode == 0

    def run(self, script: str, directory: str = ".") -> str:
        """Run a script that must succeed. Print it with its output, and return the output."""
        print(f"{time.strftime('%X')} {self.name}# {script.strip()}", flush=True)
        done = self.attempt(script, directory)
        print(done.stdout, end="", flush=True)
        assert done.returncode == 0, f"{self.name}: exit code {done.returncode}\n{script}\n{done.stdout}"
        return done.stdout

    def _init_pid(self) -> int | None:
        """Return the id of the host's systemd outside the host, or None if it is not running."""
        if self._nspawn is None:
            return None
        assert self._nspawn.poll() is None, f"systemd-nspawn has exited for {self.name}"
        found = subprocess.run(
            ["pgrep", "--parent", str(self._nspawn.pid), "--exact", "systemd"],
            capture_output=True,
            check=False,
        )
        return int(found.stdout) if found.stdout else None
