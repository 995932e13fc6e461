"""After a command from a terminal, the daemon's process stays for the next command, and affects nothing else."""

from __future__ import annotations

import shlex
import shutil
import stat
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


@pytest.mark.parametrize("line", ["CI=true trimaran config", 'sh -c "trimaran config; exit"'])
def test_a_ci_job_or_a_script_on_a_terminal_leaves_nothing_behind(
    person: Callable[[str], Person], line: str
) -> None:
    cho = person("cho")
    typed(cho, line)
    assert (cho.home / "peer.log").exists() and daemon_of(cho) is None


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
