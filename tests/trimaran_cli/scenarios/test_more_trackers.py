"""Growing a cluster from one tracker to three with tracker invites."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest

from cluster.api.invite_links import parse_invite_link
from cluster.api.tracker_health import TrackerHealth, describe_tracker_health
from testkit.cli_users import Person
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import wait_until


@pytest.mark.slow
@pytest.mark.long  # test_replicas.py adds two trackers and loses the first in CI.
def test_three_machines_get_a_tracker_each(ana: Person, person: Callable[[str], Person]) -> None:
    ben, cho = person("ben"), person("cho")
    for user in (ben, cho):
        (port,) = free_ports(1)
        user.home.mkdir()
        (user.home / "config.toml").write_text(
            f'listen = "0.0.0.0:{port}"\nbase_port = {free_base_port(1)}\n'
        )

    link = ana.answer("invite", "create", "--tracker")["link"]
    assert ben.answer("join", link, "--name", "ben")["admitted"]
    assert ben.rejection("join", link)[0] == 5  # This home already has a tracker.
    assert cho.rejection("join", link, "--name", "cho")[0] == 4  # The invite has been used.

    # Ben's tracker joined by invite, and can create invites too.
    assert cho.answer("join", ben.answer("invite", "create", "--tracker")["link"], "--name", "cho")[
        "admitted"
    ]
    desktop, stolen = person("desktop"), ana.answer("status")["device"]
    ana.answer("group", "create", "crew")
    desktop.answer("join", ana.answer("invite", "create", "--device")["link"])
    dan = person("dan")
    dan.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "dan")
    dan.answer("stop")
    ana.answer("stop")  # This machine created the cluster.
    assert cho.answer("group", "create", "choir")
    ben.answer("group", "create", "band")
    assert (
        parse_invite_link(link).tracker
        != parse_invite_link(ben.answer("invite", "create", "band")["link"]).tracker
    ), "that tracker is off"
    # A tracker in a home counts as online until each of the others has reported the end of its link.
    offline = "-1 offline); another failure would block changes"
    wait_until(lambda: offline in cho.run("status").stdout, 60, "the status names the stopped tracker")

    # The machine was stolen. The commands that `device remove` suggests work as printed.
    said = desktop.run("device", "remove", stolen).stderr
    assert "dan (" in said and "-1 (https" in said, said
    advised = [line.split()[1:] for line in said.splitlines() if line.startswith("  trimaran ")]
    old_ca = (ben.home / "tracker/ca.pem").read_bytes()
    for words in advised:
        ben.answer(*words)
    assert (cho.home / "tracker/ca.pem").read_bytes() != old_ca
    assert len(ben.answer("cluster", "status")["nodes"]) == 2
    assert desktop.answer("group", "create", "after")

    # A tracker that cannot restart is reported on its own device.
    assert "tracker.log" not in cho.answer("status")["own_tracker"]
    (cho.home / "tracker/tls/node.key").write_text("corrupt")
    os.kill(int((cho.home / "tracker/lock").read_text()), signal.SIGKILL)
    wait_until(lambda: "tracker.log" in cho.answer("status")["own_tracker"], 60, "status names the log")


@pytest.mark.parametrize(
    ("answers", "says"),
    [
        ([True], "1 of 1 online; failover needs 3. Add one: "),
        ([True, True], "2 of 2 online; failover needs 3. Add one: "),
        ([True, False], "1 of 2 online (n2 offline): no quorum, so changes wait until 1 more"),
        ([True, True, True], "3 of 3 online; tolerates 1 failure"),
        ([False, True, False], "1 of 3 online (n1, n3 offline): no quorum, so changes wait until 1 more"),
        ([True] * 5, "5 of 5 online; tolerates 2 failures"),
    ],
)
def test_tracker_health_summary(answers: list[bool], says: str) -> None:
    trackers = [TrackerHealth(f"n{number}", answer) for number, answer in enumerate(answers, 1)]
    assert says in describe_tracker_health(trackers)


@pytest.mark.parametrize(
    ("disks", "says"),
    [
        (["slow"], "1 of 1 online (slow disk on n1); failover needs 3."),
        (["stalled"], "1 of 1 online (stalled disk on n1): changes wait until a majority can write to disk."),
        (["slow"] * 3, "3 of 3 online (slow disk on n1, n2, n3); tolerates 1 failure"),
        (["ok", "stalled", "ok"], "3 of 3 online (stalled disk on n2); another failure would block changes"),
    ],
)
def test_tracker_health_summary_names_disks(disks: list[str], says: str) -> None:
    trackers = [TrackerHealth(f"n{number}", True, disk) for number, disk in enumerate(disks, 1)]
    assert says in describe_tracker_health(trackers)
