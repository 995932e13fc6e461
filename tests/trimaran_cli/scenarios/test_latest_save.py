"""A script can save a file, wait until the others have it, and stop."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from testkit.cli_users import Person
from testkit.files import read, write


def test_the_latest_save_is_published_or_named(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    ben, anas, bens = person("ben"), write(tmp_path / "anas", first="first"), tmp_path / "bens"
    ana.answer("group", "create", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew", "--no-ask")["link"], "--name", "ben")
    ana.answer("sync", "add", "crew/work", str(anas))
    ben.answer("sync", "add", "crew/work", str(bens))
    assert ben.answer("sync", "wait", str(bens))[0]["sync_state"] == "up-to-date"
    assert read(bens) == read(anas)

    write(bens, result="result")
    ben.answer("rollout", "crew/work", "--wait", "--timeout", "60s")
    assert read(anas) == read(bens)

    write(bens, {"last": "last", ".env": "PASSWORD=private"})
    stopped = ben.run("stop")
    assert stopped.returncode == 0 and f"Changes to {bens}/.env are not published." in stopped.stderr
    ana.answer("sync", "wait")
    assert (anas / "last").read_text() == "last"

    assert ben.rejection("sync", "wait")[0] == 5  # This starts the daemon again.
    ben.answer("stop")
    write(anas, unsent="edited while ben is offline")
    assert "Only this device has the current version of crew/work" in ana.run("stop").stderr
