"""Growing a cluster from one tracker to three with tracker invites."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest

from cluster.api.invite_links import parse_invite_link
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
    offline = "2 of 3 online; another failure would block changes"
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
    assert "tracker.log" not in cho.run("status").stdout
    (cho.home / "tracker/tls/node.key").write_text("corrupt")
    os.kill(int((cho.home / "tracker/lock").read_text()), signal.SIGKILL)
    wait_until(lambda: "tracker.log" in cho.run("status").stdout, 60, "status names the log")
