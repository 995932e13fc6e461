"""After a command, the daemon's process stays for the next command, and affects nothing else."""

from __future__ import annotations

import os
import shlex
import shutil
import stat
import subprocess
import sys
from collections.abc import Callable

import pytest

from testkit.cli_users import Person, first_json_output, install_startup_code, run_as_job
from testkit.processes import wait_until
from trimaran.daemon.lifecycle import has_daemon
from trimaran.home import lock_holder
from trimaran.system import processes

TRIMARAN = shlex.join([sys.executable, "-m", "trimaran"])


def daemon_of(user: Person) -> int | None:
    holder = lock_holder(user.home)
    return holder.pid if holder else None


def typed(user: Person, line: str) -> str:
    return run_as_job(line.replace("trimaran", TRIMARAN), user.environment, user.home.parent)


def linger(user: Person) -> int:
    """Type a command, and return the process id of the daemon that stays."""
    typed(user, "trimaran config")
    pid = daemon_of(user)
    assert pid is not None
    return pid


@pytest.fixture(scope="module")
def ben(ana: Person, person: Callable[[str], Person]) -> Person:
    """A member of a group with one share. He has stopped his daemon."""
    (notes := ana.home.with_name("notes")).write_text("notes")
    ana.answer("share", str(notes), "--group", "crew")
    ben = person("ben")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    ben.answer("stop")
    return ben


def test_the_next_command_uses_the_process_but_not_the_options_of_the_previous_one(ben: Person) -> None:
    assert "not seeding" in typed(ben, "TRIMARAN_LISTEN=127.0.0.1:0 trimaran get crew/notes")
    pid = daemon_of(ben)
    assert pid is not None
    assert '"pid":null' in typed(ben, "cd /; trimaran status --json").replace(" ", ""), "it serves nothing"
    assert "127.0.0.1:0" not in typed(ben, "trimaran config")
    assert daemon_of(ben) == pid

    typed(ben, "umask 077; trimaran get crew/notes --output private")
    assert not processes.is_running(pid)
    assert stat.S_IMODE((ben.home.with_name("private") / "notes").stat().st_mode) == 0o600
    typed(ben, "trimaran stop")
    assert daemon_of(ben) is None


def test_a_caller_with_other_variables_gets_its_own_daemon(ben: Person) -> None:
    pid = linger(ben)
    typed(ben, "NO_PROXY=example.org trimaran start")
    assert daemon_of(ben) not in (pid, None)
    ben.answer("stop")


def test_a_foreground_daemon_takes_over(ben: Person) -> None:
    linger(ben)
    foreground = ben.start("start", "--foreground")
    try:
        assert first_json_output(foreground)["pid"] == foreground.pid
    finally:
        foreground.stop()


def test_a_ci_job_leaves_nothing_behind(person: Callable[[str], Person]) -> None:
    cho = person("cho")
    typed(cho, "CI=true trimaran config")
    assert (cho.home / "peer.log").exists() and daemon_of(cho) is None


def script(user: Person, line: str) -> None:
    """Run a line without a terminal, and wait until its output and another inherited pipe are closed."""
    subprocess.run(
        ["sh", "-ec", f"exec 7>&1; {line}".replace("trimaran", TRIMARAN)],
        env=user.environment | {"CI": "", "HOME": str(user.home.parent)},
        cwd=user.home.parent,
        capture_output=True,
        check=True,
        timeout=120,
    )


def test_the_commands_of_a_script_share_a_process_until_its_home_is_moved(
    person: Callable[[str], Person],
) -> None:
    dia = person("dia")
    script(dia, "trimaran config")
    pid = daemon_of(dia)
    script(dia, "trimaran config")
    assert pid is not None and daemon_of(dia) == pid
    dia.home.rename(dia.home.with_name("moved"))
    wait_until(lambda: not processes.is_running(pid), 60, "the exit of the moved home's daemon")
    assert not dia.home.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="this needs root")
def test_a_script_uses_no_process_of_another_container_and_can_unmount_a_home(
    person: Callable[[str], Person],
) -> None:
    eve = person("eve")
    script(eve, "unshare --mount trimaran config")
    pid = daemon_of(eve)
    script(eve, "unshare --mount trimaran config")
    assert pid is not None and daemon_of(eve) not in (pid, None)
    steps = "mkdir disk; mount -t tmpfs none disk; trimaran config --home disk/home; umount disk"
    script(eve, f'unshare --mount sh -ec "{steps}"')


def test_the_process_exits_later_and_spares_the_daemon_of_a_new_home(person: Callable[[str], Person]) -> None:
    cho = person("cho")
    old_pid = linger(cho)
    shutil.rmtree(cho.home)
    linger(cho)
    processes.request_stop(old_pid)
    wait_until(lambda: not processes.is_running(old_pid), 60, "the exit of the deleted home's daemon")
    assert has_daemon(cho.home)

    shorten = "from peer.daemon import lifecycle\nlifecycle.LINGER_SECONDS, lifecycle.IDLE_SECONDS = 1.0, 0.5"
    cho.variables |= install_startup_code(cho.home.with_name("startup"), shorten)
    typed(cho, "trimaran config")
    wait_until(lambda: daemon_of(cho) is None, 60, "the exit of the lingering daemon")
