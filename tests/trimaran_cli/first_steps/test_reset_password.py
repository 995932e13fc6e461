"""A home keeps a random password, and an operator gives the account another one."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable

import pytest

from testkit.people import Person
from testkit.ports import free_base_port


def test_the_new_password_works_in_the_home_that_kept_the_old_one(
    ana: Person, person: Callable[[str], Person]
) -> None:
    ben = person("ben")
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    done = ana.run("cluster", "user", "reset", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr

    # The kept password fails, so `login` asks.
    assert ben.refusal("login", "ben") == (2, "There is no terminal on which to type the password.")

    done = ben.run("login", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    done = ben.run("passwd", "--password-stdin", stdin="from the operator\nchosen by himself\n")
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_the_kept_password_is_only_for_the_cluster_of_the_home(
    ana: Person, person: Callable[[str], Person]
) -> None:
    other = person("other")
    other.answer("start", "--name", "ana", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
    other.answer("stop")
    kept = (other.home / "account.json").read_bytes()
    tracker = tomllib.loads((ana.home / "config.toml").read_text())["trackers"][0]
    login = ("login", "ana", "--trackers", tracker, "--ca", str(ana.home / "ca.pem"))
    said = other.run(*login).stderr
    password = json.loads((ana.home / "account.json").read_bytes())["password"]
    done = other.run(*login, "--password-stdin", stdin=f"{password}\n")
    assert done.returncode == 0, done.stderr
    assert (other.home / "account.json").read_bytes() == kept
    assert "no longer works" not in said, "it was sent"


def test_a_home_whose_session_has_ended_signs_in_at_its_own_stopped_tracker(ana: Person) -> None:
    done = ana.run("cluster", "user", "reset", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    ana.answer("stop")
    (ana.home / "keep-running").touch()  # as after a restart of the machine

    done = ana.run("login", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    assert ana.answer("status")["trackers"] == {"answering": 1, "all": 1}
