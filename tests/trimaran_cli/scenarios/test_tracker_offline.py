"""The only tracker is offline for days. The processes are real, and their wall clocks are advanced together."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from chaos_tests.trackers import wall_clock
from testkit.cli_users import Person
from testkit.network.ports import free_base_port
from testkit.processes import wait_until

pytestmark = pytest.mark.slow
HOUR = 3600


@pytest.mark.long
def test_members_keep_exchanging_files_for_three_days(
    person: Callable[[str], Person], tmp_path: Path
) -> None:
    try:
        shim = wall_clock.build(tmp_path)
    except wall_clock.Unavailable as error:
        pytest.skip(f"optional: {error}")
    ana, ben, cho = people = [person(name) for name in ("ana", "ben", "cho")]
    for name in ("poster", "film", "song", "notes"):
        (tmp_path / name).write_bytes(os.urandom(200_000))

    def ben_gets(name: str) -> None:
        report = ben.answer("get", f"crew/{name}", "-o", str(tmp_path / "bens"))
        assert [source["user"] for source in report["sources"]] == ["cho"]
        assert (tmp_path / "bens" / name).read_bytes() == (tmp_path / name).read_bytes()

    def names(who: Person) -> list[str]:
        return [file["name"] for file in who.answer("ls")]

    with closing(wall_clock.WallClock(shim, tmp_path / "clock")) as clock:
        for user in people:
            user.variables |= clock.environment
        ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
        ana.answer("group", "create", "crew")
        assert ana.answer("group", "config", "crew", "token_lifetime_seconds") == {
            "token_lifetime_seconds": 72 * HOUR
        }
        for user, name in ((cho, "cho"), (ben, "ben")):
            user.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", name)
        assert (
            cho.run("share", *(str(tmp_path / name) for name in ("poster", "film", "song"))).returncode == 0
        )
        assert ben.rejection("group", "config", "crew", "token_lifetime_seconds", "1h")[0] == 4
        assert ben.answer("ls")[0]["as_of"] is None  # Ben has downloaded nothing yet.
        cho.answer("stop")  # The last event about Cho's peer is thus that it has left.
        ana.answer("stop")

        clock.step(0.75 * HOUR)
        cho.answer("start")
        ben_gets("poster")

        clock.step(14 * HOUR)
        shared = ben.run("share", str(tmp_path / "notes"), "-g", "crew")
        assert shared.returncode == 0 and "crew/notes (1 file, 195.3 KiB) is queued" in shared.stdout, shared
        ben.answer("stop")
        listed = ben.run("ls", "crew")  # No daemon is running.
        assert "film" in listed.stdout and "was cached" in listed.stderr, listed
        assert "crew/notes: not shared yet" in ben.run("start").stdout + ben.run("status").stdout
        heard_at = datetime.fromisoformat(ben.answer("ls", "--peers", "crew/film")["as_of"])
        assert heard_at < datetime.now(UTC) + timedelta(minutes=1)
        ben_gets("film")

        clock.step(72 * HOUR + 600)
        code, message = ben.rejection("get", "crew/song", "-o", str(tmp_path / "bens"))
        assert (code, "the token for crew has expired" in message) == (6, True), message

        cho.answer("stop")
        ana.answer("start")
        wait_until(lambda: "notes" in names(ana), 60, "the share that waited", [])
        kicked = ana.run("member", "remove", "crew", "ben")
        assert "confirmed the removal: cho (" in kicked.stderr and "ana (" not in kicked.stderr, kicked
