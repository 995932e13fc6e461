"""A home keeps a random password, and an operator gives the account another one."""

from __future__ import annotations

from collections.abc import Callable

from testkit.people import Person


def test_the_new_password_works_in_the_home_that_kept_the_old_one(
    ana: Person, person: Callable[[str], Person]
) -> None:
    ben = person("ben")
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "crew")["link"], "--name", "ben")
    done = ana.run("cluster", "reset-password", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr

    # The kept password fails, so `login` asks.
    assert ben.refusal("login", "ben") == (2, "There is no terminal on which to type the password.")

    done = ben.run("login", "ben", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    done = ben.run("passwd", "--password-stdin", stdin="from the operator\nchosen by himself\n")
    assert done.returncode == 0, done.stderr


def test_a_home_whose_session_has_ended_signs_in_at_its_own_stopped_tracker(ana: Person) -> None:
    done = ana.run("cluster", "reset-password", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    ana.answer("stop")
    (ana.home / "keep-running").touch()  # as after a restart of the machine

    done = ana.run("login", "ana", "--password-stdin", stdin="from the operator\n")
    assert done.returncode == 0, done.stderr
    assert ana.answer("status")["trackers"] == {"answering": 1, "all": 1}
