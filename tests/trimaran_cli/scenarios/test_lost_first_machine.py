"""Two homes each run a tracker, and the one that created the cluster is lost."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.api.invite_links import parse_invite_link
from cluster.node.config import load_config
from peer.home.home import discovered_trackers
from testkit.cli_users import Person
from testkit.network.ports import free_base_port
from testkit.waiting import until


async def test_surviving_home_restores_the_cluster_and_members_continue(
    ana: Person, person: Callable[[str], Person]
) -> None:
    ben, cho = person("ben"), person("cho")
    ana.answer("group", "create", "crew")
    link = ana.answer("invite", "create", "crew")["link"]
    lost = parse_invite_link(link).tracker
    cho.answer("join", link, "--name", "cho")
    link = ana.answer("invite", "create", "--tracker")["link"]
    left = ben.answer("join", link, "--name", "ben", "--base-port", str(free_base_port(1)))["address"]
    await until(
        lambda: left in discovered_trackers(cho.home, [lost]), 30, "a running member knows the new tracker"
    )
    ana.answer("stop")

    await until(lambda: "no quorum" in ben.run("status").stdout, 30, "status misses the majority")
    said = ben.run("status").stdout
    assert said.index("Ask ana to turn on that device") < said.index(
        "Only if no majority will ever vote again"
    )
    await until(lambda: "trimaran tracker restore" in ben.run("cluster", "status").stdout, 30, "the way out")
    assert "needs your confirmation" in ben.run("tracker", "restore").stderr
    assert ben.answer("status")["pid"], "a restore that is not confirmed leaves the daemon running"
    ben.answer("stop")
    done = ben.run("tracker", "restore", "--yes")
    assert done.returncode == 0, done.stderr
    assert "trimaran start\n" in done.stderr
    ben.answer("start")

    for member, group in ((ben, "band"), (cho, "choir")):
        member.answer("group", "create", group)
        assert parse_invite_link(member.answer("invite", "create", group)["link"]).tracker == left


@pytest.mark.parametrize("options", [["--new-ca"], ["--revoke", "user:ana"]])
def test_a_snapshot_is_restored_into_a_home(
    person: Callable[[str], Person], tmp_path: Path, options: list[str]
) -> None:
    ana = person("founder")
    ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    ana.variables = {**ana.variables, "TRIMARAN_SNAPSHOT_PASSPHRASE": "a long passphrase"}
    ana.answer("group", "create", "crew")
    ana.answer("cluster", "snapshot", snapshot := str(tmp_path / "saved"), "--with-keys")
    ana.answer("stop")
    config = load_config(folder := ana.home / "tracker", environment={})
    shutil.rmtree(folder)
    addresses = "--http", config.http, "--raft", str(config.raft)
    ana.answer("tracker", "restore", snapshot, "--data-dir", str(folder), *addresses, "--yes", *options)
    assert load_config(folder, environment={}).http_listen == config.http_listen
    if "--revoke" in options:
        assert "tracker keeps running" in ana.run("start").stderr
        link = ana.answer("cluster", "user", "reset", "ana")["link"]
        ana.answer("cluster", "user", "enable", "ana")
        ana.answer("join", link)
    ana.answer("start")
    ana.answer("invite", "create", "crew")
