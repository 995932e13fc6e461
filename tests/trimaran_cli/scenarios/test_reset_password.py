"""An operator sets the password of an account that has none."""

from __future__ import annotations

import tomllib
from collections.abc import Callable

import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port


def test_new_password_works_in_the_home_that_had_none(ana: Person, person: Callable[[str], Person]) -> None:
    ben = person("ben")
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    done = ana.run("cluster", "user", "reset", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr

    # The home's login key is revoked, so `login` prompts.
    assert ben.rejection("login", "ben") == (2, "There is no terminal on which to type the password.")

    done = ben.run("login", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    done = ben.run("passwd", "--password-stdin", stdin="from the operator\nchosen by himself\n")
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_login_to_another_cluster_does_not_replace_the_only_key_of_an_account(
    ana: Person, person: Callable[[str], Person]
) -> None:
    other = person("other")
    other.answer("start", "--name", "ana", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
    other.answer("stop")
    kept = (other.home / "login.pem").read_bytes()
    tracker = tomllib.loads((ana.home / "config.toml").read_text())["trackers"][0]
    cluster = ("--trackers", tracker, "--ca", str(ana.home / "ca.pem"), "--password-stdin")
    for command in ("login", "register"):
        assert "different cluster" in other.run(command, "ana", *cluster, stdin="any password\n").stderr
    assert (other.home / "login.pem").read_bytes() == kept


def test_home_with_a_revoked_login_logs_in_at_its_own_stopped_tracker(ana: Person) -> None:
    done = ana.run("cluster", "user", "reset", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    ana.answer("stop")
    (ana.home / "keep-running").touch()  # This simulates a reboot.

    done = ana.run("login", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    assert ana.answer("status")["trackers"] == {"answering": 1, "all": 1}
