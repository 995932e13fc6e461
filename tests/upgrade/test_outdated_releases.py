"""Real releases that may no longer connect get a clear error, and their data opens whole after the upgrade."""

from __future__ import annotations

from pathlib import Path

import orjson
import pytest

from testkit.network.ports import free_base_port
from testkit.processes import kill_daemon
from testkit.upgrades.releases import Installation
from testkit.upgrades.team import Member, running_team, wait_for
from trimaran import __version__
from trimaran.releases import OLDEST_RELEASE

pytestmark = pytest.mark.timeout(1200)


@pytest.mark.ci_cases("1.0.0-laptop")
@pytest.mark.parametrize("has_servers", [True, False], ids=["servers", "laptop"])
def test_each_outdated_part_is_named_and_all_data_survives_the_upgrade(
    tmp_path: Path, outdated: Installation, current: Installation, has_servers: bool
) -> None:
    with running_team(tmp_path, outdated, has_servers=has_servers) as team:
        ana, ben, robot = team.members
        robot.upgrade(current)
        robot.assert_is_refused(f"must be upgraded to Trimaran {OLDEST_RELEASE}", "upgrade Trimaran")
        assert [problem["code"] for problem in robot.answer("status")["problems"]] == ["tracker-outdated"]

        if has_servers:
            first, second, _ = team.servers
            first.upgrade(current)
            rejection = f"node n2 runs a release of Trimaran before {OLDEST_RELEASE}: upgrade it"
            for server in (first, second):
                wait_for("the rejection", server.process.output, lambda log: rejection in log)
            problems = orjson.loads(robot.run("cluster", "status").stdout)["problems"]
            assert [(problem["code"], problem["trackers"]) for problem in problems] == [
                ("tracker-outdated", ["n2", "n3"])
            ]
            second.upgrade(current)
        else:
            ana.upgrade(current)

        (ben.work / "meanwhile.txt").write_text("kept")
        minor_release = outdated.version.rpartition(".")[0]
        ben.assert_is_refused(f"This device runs Trimaran {minor_release}", "Upgrade Trimaran on this device")
        assert "Upgrade Trimaran" in ben.run("ls", "crew").stderr
        for process in [team.servers[2], ana, ben] if has_servers else [ben]:
            process.upgrade(current)
        robot.wait_for_file("meanwhile.txt", "kept")
        team.exchange_files()
        team.administer()
        team.check_data()


@pytest.mark.ci_cases("1.2.0")
def test_an_earlier_library_is_told_to_upgrade_and_never_runs_the_home(
    tmp_path: Path, released: Installation, current: Installation
) -> None:
    program = """
import trimaran
try:
    trimaran.connect().ls()
except trimaran.errors.TrimaranError as error:
    print(error.code, error.message, error.hint)
"""
    ana = Member(tmp_path / "ana", current)
    try:
        ana.start("--name", "ana", "--base-port", str(free_base_port(1)))
        pid = ana.answer("status")["pid"]
        rejection = ana.python(program, library=released)
        if released.version == "1.0.0":  # That library reads the home's format before it calls the daemon.
            assert rejection.startswith("home-format")
        else:
            assert rejection.startswith("other-version") and f"or command to {__version__}" in rejection
        assert ana.answer("status")["pid"] == pid

        # The daemon of an earlier release would not know which files are held, and would publish them.
        ana.answer("stop")
        assert ana.python(program, library=released).startswith("home-format")
        assert ana.answer("status")["pid"] is None
    finally:
        kill_daemon(ana.home)
