"""Commands and the library work with a read-only root file system and no temporary directory, as in a hardened pod."""

from __future__ import annotations

import os
import shlex
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import orjson
import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port, free_ports
from testkit.network_namespaces import Host

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a mount namespace needs root")

# The script's first argument is the volume, which is the only writable directory. The others are the command.
READ_ONLY_ROOT = """
    findmnt --list --noheadings --output TARGET | while read -r target; do
        mount -o remount,bind,ro "$target" 2>/dev/null || true
    done
    mount --bind "$1" "$1"
    mount -o remount,bind,rw "$1"
    test ! -w /tmp
    unset TMPDIR TEMP TMP
    umask 027
    cd /
    shift
    exec "$@"
"""
ContainerFactory = Callable[..., Person]


@pytest.fixture
def in_container(tmp_path: Path) -> Iterator[ContainerFactory]:
    """Yield a factory for users whose processes can write only below `tmp_path`. Its argument names the home."""
    prefix = ("unshare", "--mount", "sh", "-ec", READ_ONLY_ROOT, "sh", str(tmp_path))
    people: list[Person] = []

    def make(home: str = "home") -> Person:
        people.append(Person(tmp_path / home, Host("container", "127.0.0.1", prefix)))
        return people[-1]

    yield make
    for user in people:
        user.run("stop")


@pytest.fixture(scope="module")
def key(ana: Person) -> str:
    """Return an access key of the group `crew`, which has the share `model`."""
    (model := ana.home.with_name("model")).mkdir()
    (model / "weights").write_text("first")
    ana.answer("group", "create", "crew")
    ana.answer("share", str(model), "--group", "crew")
    return str(ana.answer("key", "create", "crew", "--name", "servers")["key"])


def run_as(user: Person, *command: str) -> str:
    done = subprocess.run(
        [*user.host.prefix, *command], env=user.environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("home", ["home", "h" * 110], ids=["short home", "home too long for a socket"])
def test_get_downloads_with_the_umask_of_the_command(
    in_container: ContainerFactory, key: str, tmp_path: Path, home: str
) -> None:
    pod = in_container(home)
    pod.variables["TRIMARAN_KEY"] = key
    pod.answer("get", "crew/model@1", "--output", str(tmp_path / "files"), "--replace")
    weights = tmp_path / "files/model/weights"
    assert weights.read_text() == "first"
    assert stat.S_IMODE(weights.stat().st_mode) == 0o640


def test_the_library_downloads_reads_and_caches(
    in_container: ContainerFactory, key: str, tmp_path: Path
) -> None:
    program = """
import os, sys, trimaran
client = trimaran.connect()
with client.open("crew/model/weights") as file:
    assert file.read() == b"first"
assert (client.cached_path("crew/model") / "weights").read_text() == "first"
os.umask(0o077)  # The daemon is already running with another umask.
client.get("crew/model", sys.argv[1])
"""
    pod = in_container()
    pod.variables["TRIMARAN_KEY"] = key
    run_as(pod, sys.executable, "-c", program, str(tmp_path / "files"))
    assert stat.S_IMODE((tmp_path / "files/model/weights").stat().st_mode) == 0o600


@pytest.mark.parametrize("is_directory_writable", [False, True])
def test_the_report_goes_to_the_home_and_never_to_the_current_directory(
    in_container: ContainerFactory, tmp_path: Path, is_directory_writable: bool
) -> None:
    """The current directory may be a synced folder, and Python's `tempfile` uses it as a last resort."""
    pod = in_container()
    directory = shlex.quote(str(tmp_path) if is_directory_writable else "/")
    script = f'cd {directory} && exec "$0" -m trimaran report --json'
    report = Path(orjson.loads(run_as(pod, "sh", "-c", script, sys.executable))["path"])
    assert report.parent == pod.home
    assert report.read_text().startswith("Trimaran report")


@pytest.mark.long
def test_a_server_takes_over_a_tracker(in_container: ContainerFactory) -> None:
    laptop, server = in_container("laptop"), in_container("server")
    (port,) = free_ports(1)
    laptop.answer(
        "start", "--name", "ben", "--listen", f"0.0.0.0:{port}", "--base-port", str(free_base_port(1))
    )
    link = laptop.answer("invite", "create", "--tracker")["link"]
    server.variables["TRIMARAN_LISTEN"] = f"0.0.0.0:{free_ports(1)[0]}"
    server.answer("cluster", "take-over", link, "--base-port", str(free_base_port(1)))
    assert (server.home / "tracker/cluster.json").exists()


def test_the_web_ui_can_check_where_it_may_write(in_container: ContainerFactory) -> None:
    program = """
from pathlib import Path
from peer.web.write_locations import _why_unsafe
assert _why_unsafe(Path("/data/crew")) is None
"""
    run_as(in_container(), sys.executable, "-c", program)
