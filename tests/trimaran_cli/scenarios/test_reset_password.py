"""An operator resets the password of an account whose home stores a random one."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable

import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port


def test_new_password_works_in_the_home_that_stored_the_old_one(
    ana: Person, person: Callable[[str], Person]
) -> None:
    ben = person("ben")
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    done = ana.run("cluster", "user", "reset", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr

    # The stored password fails, so `login` prompts.
    assert ben.rejection("login", "ben") == (2, "There is no terminal on which to type the password.")

    done = ben.run("login", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    done = ben.run("passwd", "--password-stdin", stdin="from the operator\nchosen by himself\n")
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_stored_password_is_never_sent_to_another_cluster(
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


def test_home_with_a_revoked_session_logs_in_at_its_own_stopped_tracker(ana: Person) -> None:
    done = ana.run("cluster", "user", "reset", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    ana.answer("stop")
    (ana.home / "keep-running").touch()  # This simulates a reboot.

    done = ana.run("login", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    assert ana.answer("status")["trackers"] == {"answering": 1, "all": 1}
