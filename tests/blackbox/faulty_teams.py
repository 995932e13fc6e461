"""Teams with real daemons and trackers, whose disks, clocks and networks a test can break and repair."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from chaos_tests.small_disks import SmallDisks, fill
from chaos_tests.trackers import wall_clock
from testkit.cli_users import Person, first_json_output, install_startup_code
from testkit.network.internet import Internet
from testkit.network.laptops import WAIT_SECONDS
from testkit.network.remote_team import person_on
from testkit.network.routers import run_on
from testkit.network_namespaces import Host, Unavailable
from testkit.processes import wait_until
from testkit.trackers.slow_disk import SlowDisk

DISK_BYTES: Final = 32 << 20
_SLOW_DISK_CODE: Final = """
import sys
sys.path.append({root!r})
from pathlib import Path
from testkit.trackers.slow_disk import SlowDisk
SlowDisk(Path({path!r})).install()
"""
_WINDOWS_DISK_CODE: Final = """
import sys
sys.path.append({root!r})
from pathlib import Path
from pytest import MonkeyPatch
from testkit.strict_windows import StrictDisk
StrictDisk(MonkeyPatch(), Path({path!r}))
"""


def windows_disk(internet: Internet, folder: Path) -> dict[str, str]:
    """Return the variables with which a process follows the rules of Windows in a folder."""
    code = _WINDOWS_DISK_CODE.format(root=str(Path(__file__).parents[2]), path=str(folder))
    return install_startup_code(internet.folder / "windows.site", code)


def mount_small_disk(internet: Internet, folder: Path) -> None:
    """Mount a disk that `full_disk` can fill. Hosts see only the mounts that precede their processes. Raises `Unavailable`."""
    disks = SmallDisks(DISK_BYTES)
    disks.mount(folder)
    if disks.missing:
        raise Unavailable(disks.missing)
    folder.chmod(0o700)
    internet.callback(disks.unmount)


@contextmanager
def full_disk(folder: Path) -> Iterator[None]:
    fill(folder / "filler")
    yield
    (folder / "filler").unlink()


@contextmanager
def firewall(host: Host, packets: str) -> Iterator[None]:
    """Drop the packets to and from a host that match an nftables expression."""
    chains = (
        f"chain {hook} {{ type filter hook {hook} priority 0; {packets} drop; }}\n"
        for hook in ("input", "output")
    )
    run_on(host, "nft -f -", f"table inet fault {{\n{''.join(chains)}}}")
    yield
    run_on(host, "nft delete table inet fault")


class Server:
    """A tracker on a public host, with its own small disk and its own clock."""

    def __init__(self, internet: Internet, node_id: str) -> None:
        self._internet = internet
        self.node_id = node_id
        self.operator = person_on(internet, node_id, internet.host())
        self.host = self.operator.host
        self.disk = internet.folder / f"{node_id}.disk"
        self.data = self.disk / "data"
        mount_small_disk(internet, self.disk)
        self.slow_disk = SlowDisk(internet.folder / f"{node_id}.delay")
        self.clock = wall_clock.WallClock(
            wall_clock.build(internet.folder), internet.folder / f"{node_id}.clock"
        )
        internet.callback(self.clock.close)
        code = _SLOW_DISK_CODE.format(root=str(Path(__file__).parents[2]), path=str(self.slow_disk.path))
        self._variables = (
            install_startup_code(internet.folder / f"{node_id}.site", code) | self.clock.environment
        )

    def create(self, first: Server | None = None) -> None:
        """Create the data directory, of a new cluster or as a new node of the cluster of `first`."""
        options = ["--node-id", self.node_id, "--raft", f"{self.host.address}:7100"]
        if first is not None:
            invite = self._internet.folder / f"{self.node_id}.invite"
            invite.write_text(first.operator.run("invite", "create", "--tracker", "--quiet", *options).stdout)
            options = ["--join", str(invite)]
        self.operator.answer(
            "tracker", "init", *options, "--http", self.address, "--data-dir", str(self.data)
        )

    @property
    def address(self) -> str:
        return f"{self.host.address}:7000"

    def start(self) -> None:
        service = Person(self.operator.home, self.host, self.operator.variables | self._variables)
        self.process = service.start("tracker", "run", "--data-dir", str(self.data))
        self._internet.callback(self.process.kill)
        first_json_output(self.process)

    def wait_until_ready(self) -> None:
        wait_until(lambda: self.get("/readyz") == "ready\n", WAIT_SECONDS, f"{self.node_id} is ready")

    def get(self, path: str) -> str:
        """Return what the tracker tells an unauthenticated client."""
        command = [*self.host.prefix, "curl", "-sk", "--noproxy", "*", f"https://{self.address}{path}"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout


class ServerTeam:
    """Trackers on servers, and the members Ana and Ben, who sync `crew/work`. Ben's folder is on a small disk."""

    def __init__(self, internet: Internet, count: int = 3) -> None:
        self.internet = internet
        self.servers = [Server(internet, f"n{number}") for number in range(1, count + 1)]
        first = self.servers[0]
        for server in self.servers:
            server.create(None if server is first else first)
            server.start()
            server.wait_until_ready()
        self.ana, self.ben = (person_on(internet, name, internet.host()) for name in ("ana", "ben"))
        self.anas_folder, self.bens_disk = internet.folder / "ana.work", internet.folder / "ben.disk"
        mount_small_disk(internet, self.bens_disk)
        self.ana.variables["TRIMARAN_PASSWORD"] = "long enough"
        invite = first.operator.answer("invite", "create", "--account")["link"]
        self.ana.answer(
            "register", "ana", "--invite", invite, "--trackers", first.address, "--ca", f"{first.data}/ca.pem"
        )
        self.ana.answer("start")
        self.ana.answer("group", "create", "crew")
        self.ben.answer("join", self.ana.answer("invite", "create", "crew")["link"], "--name", "ben")
        self.anas_folder.mkdir()
        (self.anas_folder / "first").write_text("first")
        self.ana.answer("sync", "add", "crew/work", str(self.anas_folder), "--yes")
        self.ben.answer("sync", "add", "crew/work", str(self.bens_disk / "work"), "--yes")
        wait_until((self.bens_disk / "work/first").exists, WAIT_SECONDS, "Ben has the folder")
