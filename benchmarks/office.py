"""The machines of the survey: Ana has the tracker and the files, Ben is on her LAN, and Far is 50 ms away.

Ana also serves her files with nginx over HTTPS, and with the rsync daemon, which does not encrypt. If `BENCHMARK_EARLIER`
names the Python of another installed release, that release forms a second team on the same machines.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.pair import WAIT_SECONDS_MAX
from testkit import network_namespaces
from testkit.cli_users import Person
from testkit.network_namespaces import Host, Unavailable
from testkit.processes import Process, wait_until
from testkit.wheel import install_wheel

ROUND_TRIP_SECONDS = 0.05
NAMES = ("ana", "ben", "far")
IDLE_SECONDS, IDLE_SHARE = 0.3, 0.85
TIMED_PYTHON = """
import sys, time
exec(sys.argv[1])
started_at = time.perf_counter()
exec(sys.argv[2])
print(time.perf_counter() - started_at)
"""
NGINX = """user root; daemon off; pid {0}/nginx.pid; events {{}}
http {{ access_log off; sendfile on; keepalive_requests 100000; client_body_temp_path {0}/nginx;
server {{ listen 443 ssl; ssl_certificate {0}/web.pem; ssl_certificate_key {0}/web.key; root {1}; }} }}
"""


@dataclass(frozen=True)
class Team:
    """The users of one installed release. Each runs commands in a directory of their own."""

    people: dict[str, Person]

    def output(self, name: str, *command: str) -> str:
        person = self.people[name]
        result = subprocess.run(
            [*person.host.prefix, *command], env=person.environment, cwd=person.home.parent,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=WAIT_SECONDS_MAX, check=False,
        )  # fmt: skip
        if result.returncode:
            raise RuntimeError(f"{command[-1][:300]}: {result.stderr[-1000:]}")
        return result.stdout

    def shell(self, name: str, command: str) -> str:
        return self.output(name, "sh", "-ec", command)

    def time_shell(self, name: str, command: str) -> float:
        started_at = time.perf_counter()
        self.shell(name, command)
        return time.perf_counter() - started_at

    def time_python(self, name: str, setup: str, code: str) -> float:
        """Return the seconds that `code` takes in a new interpreter, after `setup`."""
        return float(self.output(name, "python", "-c", TIMED_PYTHON, setup, code).split()[-1])


@dataclass(frozen=True)
class Office:
    teams: dict[str, Team]  # "Trimaran" is this checkout.
    files: Path  # The directory that the baselines serve.
    address: str  # Ana's.


def wait_until_idle() -> None:
    """Wait until the machine's processors are idle, but at most a minute. Background work must not slow the next run."""

    def idle_ticks() -> int:
        return int(Path("/proc/stat").read_text().split()[4])

    for _ in range(int(60 / IDLE_SECONDS)):
        before = idle_ticks()
        time.sleep(IDLE_SECONDS)
        if idle_ticks() - before >= IDLE_SHARE * IDLE_SECONDS * os.sysconf("SC_CLK_TCK") * (
            os.cpu_count() or 1
        ):
            return


def _start(stack: ExitStack, host: Host, log: Path, *command: str) -> Process:
    process = Process(command, log, prefix=host.prefix)
    stack.callback(process.kill)
    return process


def _move_away(stack: ExitStack, folder: Path, host: Host, bridge: Host) -> None:
    """Replace a host's cable with a delay line."""
    arguments = ("-m", "benchmarks.delay_line", "near", "far", str(ROUND_TRIP_SECONDS))
    line = _start(stack, bridge, folder / "delay.log", sys.executable, *arguments)
    wait_until(lambda: "ready" in line.output(), 10, "the delay line", [line])
    on_bridge = f"link set near up master br0\nlink set far netns {host.name}\n"
    on_host = f"link del eth0\nlink set far up\naddr add {host.address}/16 dev far\nroute add default via {bridge.address}\n"
    for where, script in ((bridge, on_bridge), (host, on_host)):
        subprocess.run(["ip", "-n", where.name, "-batch", "-"], input=script, text=True, check=True)


def _serve(stack: ExitStack, folder: Path, files: Path, host: Host) -> None:
    certificate = f"req -x509 -newkey ed25519 -nodes -subj /CN=ana -addext subjectAltName=IP:{host.address}"
    command = ["openssl", *certificate.split(), "-keyout", "web.key", "-out", "web.pem"]
    subprocess.run(command, cwd=folder, capture_output=True, check=True)
    (folder / "nginx.conf").write_text(NGINX.format(folder, files))
    (folder / "rsyncd.conf").write_text(
        f"uid=0\ngid=0\nuse chroot=no\nreverse lookup=no\n[files]\npath={files}\n"
    )
    _start(stack, host, folder / "nginx.log", "nginx", "-e", "stderr", "-c", f"{folder}/nginx.conf")
    _start(
        stack,
        host,
        folder / "rsync.log",
        "rsync",
        "--daemon",
        "--no-detach",
        f"--config={folder}/rsyncd.conf",
    )


@contextmanager
def opened(folder: Path) -> Iterator[Office]:
    """Install the wheel, start the servers, and let everyone join the group `crew`. Raises `Unavailable`."""
    if missing := [name for name in ("nginx", "rsync", "openssl", "curl", "git") if not shutil.which(name)]:
        raise Unavailable(f"not installed: {', '.join(missing)}")
    pythons = {"Trimaran": install_wheel(folder)}
    if earlier := os.environ.get("BENCHMARK_EARLIER"):
        version = subprocess.check_output([earlier, "-Im", "trimaran", "--version"], text=True)
        pythons[f"release {version.split()[-1]}"] = Path(earlier)
    (files := folder / "files").mkdir()
    with ExitStack() as stack:
        hosts, bridge = stack.enter_context(network_namespaces.limited([0] * len(NAMES)))
        _move_away(stack, folder, hosts[-1], bridge)
        _serve(stack, folder, files, hosts[0])
        teams = {}
        for number, (title, python) in enumerate(pythons.items()):
            variables = {"PATH": f"{python.parent}:{os.environ['PATH']}", "no_proxy": "*"}
            variables |= dict.fromkeys(("SSL_CERT_FILE", "CURL_CA_BUNDLE"), f"{folder}/web.pem")
            team = teams[title] = Team({})
            for name, host in zip(NAMES, hosts, strict=True):
                (own := folder / f"{name}-{number}").mkdir()
                team.people[name] = Person(own / "home", host, variables | {"HOME": str(own)}, python)
                stack.callback(team.shell, name, "trimaran stop")
            team.shell(
                "ana",
                f"trimaran start --name ana --base-port {17000 + 1000 * number}; trimaran group create crew",
            )
            for name in NAMES[1:]:
                invite = team.shell("ana", "trimaran invite create crew").strip()
                team.shell(name, f"trimaran join '{invite}' --name {name}; trimaran start")
        yield Office(teams, files, hosts[0].address)
