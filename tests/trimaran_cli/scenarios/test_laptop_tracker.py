"""A tracker on a laptop starts offline, changes networks and sleeps, and members recover without manual steps.

Each device is a network namespace. Run with `-s` to see how long each recovery takes.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path

import pytest

from chaos_tests.trackers import wall_clock
from cluster.api.invite_links import parse_invite_link
from peer.home.home import discovered_trackers
from testkit import network_namespaces
from testkit.cli_users import Person
from trimaran.settings import load_home_options

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root, ip and nft"),
]

FIREWALL = """table ip firewall { chain input { type filter hook input priority 0; policy drop;
    iif lo accept; ct state established,related accept; }; }"""
NIGHT_SECONDS = 14 * 3600


@pytest.fixture
def people(tmp_path: Path) -> Iterator[list[Person]]:
    """Ana, Ben, Cho and Dan, at 10.77.0.2 to 10.77.0.5."""
    with ExitStack() as stack:
        hosts, _ = stack.enter_context(network_namespaces.limited([0] * 4))
        made = [
            Person(tmp_path / name, host=host)
            for name, host in zip(("ana", "ben", "cho", "dan"), hosts, strict=True)
        ]
        for user in made:
            stack.callback(lambda user: user.home.exists() and user.run("stop"), user)
        yield made


def on(person: Person, *words: str, stdin: str = "") -> str:
    command = [*person.host.prefix, *words]
    return subprocess.run(command, input=stdin, text=True, check=True, capture_output=True).stdout


def connect(person: Person, *hosts: str) -> None:
    """Replace the device's IP addresses."""
    added = "".join(f"addr add {host}/16 dev eth0\n" for host in hosts)
    route = "route add default via 10.77.255.254\n" if hosts else ""
    on(person, "ip", "-b", "-", stdin=f"addr flush dev eth0\n{added}{route}")


def wait_for(what: str, condition: Callable[[], object]) -> None:
    begun = time.monotonic()
    while not condition():
        assert time.monotonic() - begun < 120, what
        time.sleep(0.3)
    print(f"{time.monotonic() - begun:5.1f} s until {what}")


def knows(person: Person, host: str) -> bool:
    """Whether the home has saved the address."""
    return f"https://{host}:7000" in discovered_trackers(
        person.home, load_home_options(person.home).tracker_urls
    )


def addresses_in(made: dict[str, str]) -> list[str]:
    link = parse_invite_link(made["link"])
    return [
        url.removeprefix("https://").removesuffix(":7000") for url in (link.tracker, *link.other_trackers)
    ]


@pytest.mark.long
def test_members_find_the_laptop_again(people: list[Person], tmp_path: Path) -> None:
    ana, ben, cho, _ = people
    clock = wall_clock.WallClock(wall_clock.build(tmp_path), tmp_path / "clock")
    for user in people:
        user.variables = clock.environment

    def share(person: Person, name: str) -> None:
        (tmp_path / name).write_text(name)
        person.answer("share", str(tmp_path / name), "--group", "crew")

    def has(person: Person, name: str) -> bool:
        return (person.home.with_suffix(".crew") / name).exists()

    connect(ana)
    ana.answer("start", "--name", "ana")
    assert "No other member has contacted" in ana.answer("status")["own_tracker"]
    share(ana, "first")
    assert "only on this device" in ana.run("invite", "create", "crew").stderr

    connect(ana, "10.77.0.2", "10.78.0.2")  # Only the first address is in the others' network.
    wait_for(
        "links have both addresses", lambda: len(addresses_in(ana.answer("invite", "create", "crew"))) == 2
    )
    made = ana.answer("invite", "create", "crew", "--uses", "2", "--no-ask")
    assert addresses_in(made) == ["10.77.0.2", "10.78.0.2"] and "is private" in made["warning"]
    link = parse_invite_link(made["link"])
    on(cho, "nft", "-f", "-", stdin=FIREWALL)  # The tracker cannot connect to Cho, who must ask Ben.
    for member in (ben, cho):
        wrong_first = link._replace(tracker=link.other_trackers[0], other_trackers=(link.tracker,))
        member.answer("join", str(wrong_first), "--name", member.home.name)
        member.answer("sync", "add", "crew", str(member.home.with_suffix(".crew")))
    share(ben, "of-ben")
    wait_for("Cho has the files", lambda: has(cho, "first") and has(cho, "of-ben"))

    def return_at(host: str) -> None:
        connect(ana, host)
        wait_for(f"Ben has reached {host}", lambda: knows(ben, host))
        wait_for("Cho has, too", lambda: knows(cho, host))
        share(ana, host)
        wait_for("both have a new file", lambda: has(ben, host) and has(cho, host))

    return_at("10.77.0.77")
    assert addresses_in(ana.answer("invite", "create", "crew")) == ["10.77.0.77"]
    # A third-party client must accept the certificate for the new address too.
    on(ben, "curl", "-sSf", "--cacert", str(ben.home / "ca.pem"), "https://10.77.0.77:7000/readyz")

    sleepers = [int((ana.home / lock).read_text()) for lock in ("lock", "tracker/lock")]
    evening = datetime.fromisoformat(ana.answer("status")["tracker_reached_at"])
    connect(ana)
    for pid in sleepers:
        os.kill(pid, signal.SIGSTOP)
    try:
        clock.step(NIGHT_SECONDS)
        assert "The tracker on ana's " in ben.answer("status")["problems"][0]["cause"]
    finally:
        for pid in sleepers:
            os.kill(pid, signal.SIGCONT)
    return_at("10.77.0.99")

    def has_seen_members() -> bool:
        morning = datetime.fromisoformat(ana.answer("status")["tracker_reached_at"])
        return (morning - evening).total_seconds() >= NIGHT_SECONDS

    wait_for("the status says so", has_seen_members)


# CI covers new addresses in the test above and in test_moved_nodes.py.
@pytest.mark.long
def test_one_of_three_trackers_moves(people: list[Person], tmp_path: Path) -> None:
    ana, ben, cho, dan = people
    ana.answer("start", "--name", "ana")
    for member in (ben, cho):
        member.answer("join", ana.answer("invite", "create", "--tracker")["link"], "--name", member.home.name)
    ana.answer("group", "create", "crew")
    dan.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "dan")

    connect(ana, "10.77.0.77")

    def is_listed() -> bool:
        nodes = ben.answer("cluster", "status")["nodes"]
        return any(node["raft"] == "10.77.0.77:7100" and node["reachable"] for node in nodes)

    wait_for("the membership has the new address", is_listed)
    wait_for("Dan knows it", lambda: knows(dan, "10.77.0.77"))
    assert sorted(addresses_in(ana.answer("invite", "create", "crew"))) == [
        "10.77.0.3",
        "10.77.0.4",
        "10.77.0.77",
    ]

    # The moved tracker is now needed for a quorum, and is the only relay that Dan can reach.
    ben.answer("stop")
    on(dan, "nft", "-f", "-", stdin=FIREWALL)
    on(dan, "ip", "route", "add", "unreachable", "10.77.0.4")
    dan.answer("stop")
    dan.answer("start")
    (tmp_path / "song").write_text("la")
    dan.answer("share", str(tmp_path / "song"), "--group", "crew")
    wait_for(
        "Dan has a relay",
        lambda: dan.answer("status")["reachable"],
    )
    ana.answer("get", "crew/song", "-o", str(tmp_path / "got"))
