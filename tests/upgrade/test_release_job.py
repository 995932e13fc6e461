"""A job whose access key has filled a share's history under an earlier release continues after the upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_MAX
from testkit.processes import kill_daemon
from testkit.upgrades.releases import Installation
from testkit.upgrades.team import Member, running_team, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

PUBLISH = """
import pathlib, trimaran
with trimaran.connect() as client:
    for number in range({first}, {last} + 1):
        pathlib.Path("build").write_text(str(number))
        client.share("build", group="crew", force=True)
"""


def test_a_key_publishes_its_201st_version_once_all_trackers_are_upgraded(
    tmp_path: Path, released: Installation, current: Installation
) -> None:
    earlier_limit = limits.HISTORY_PER_FILE_AND_MEMBER_MAX
    with running_team(tmp_path, released, has_servers=True) as team:
        job = Member(tmp_path / "job", released)
        try:
            job.start(
                TRIMARAN_KEY=team.ana.answer("key", "create", "crew", "--name", "job", "--write")["key"]
            )
            job.python(PUBLISH.format(first=1, last=earlier_limit))
            (job.directory / "build").write_text("rejected")
            for server in team.servers:
                rejected = job.run("share", "build", "--group", "crew", "--force")
                assert rejected.returncode != 0 and "is full" in rejected.stdout + rejected.stderr
                server.upgrade(current)
                team.wait_for_servers()
            wait_for(
                "the new cluster version",
                team.wait_for_servers,
                lambda status: status["cluster_version"] == CLUSTER_VERSION_MAX,
            )
            last = earlier_limit + 20
            job.python(PUBLISH.format(first=earlier_limit + 1, last=last))

            # Ben still runs the earlier release, and gets the same history whichever tracker is down.
            for server in team.servers:
                server.stop()
                versions = team.ben.answer("log", "crew/build")
                assert [version["version"] for version in versions] == list(range(1, last + 1))
                server.start(current)
                team.wait_for_servers()
            team.ben.answer("get", "crew/build")
            assert (team.ben.directory / "build").read_text() == str(last)
        finally:
            kill_daemon(job.home)
