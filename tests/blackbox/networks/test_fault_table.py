"""For each persistent fault, `status --json` names the true cause on two devices, claims no health, and recovers.

A fault is a function that builds a team, breaks something, yields what each device must say, and repairs it. The chaos
tests inject further faults, which are not here because they are transient (lossy links, a flash crowd, a slowloris),
or because they end the tracker's process, as `one_server_is_killed` does (a damaged log, a missing data directory).
"""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import orjson
import pytest

from testkit.browser import assert_accessible, running_browser, take_screenshot
from testkit.cli_users import Person
from testkit.network.internet import Internet, forward_port
from testkit.network.laptops import WAIT_SECONDS, Laptop, LaptopTeam
from testkit.network.routers import run_on
from testkit.processes import wait_until
from testkit.trackers.slow_disk import FROZEN
from tests.blackbox.faulty_teams import (
    DISK_BYTES,
    Server,
    ServerTeam,
    firewall,
    full_disk,
    mount_small_disk,
    windows_disk,
)

pytestmark = pytest.mark.timeout(900)
RAFT = "tcp dport 7100"


@dataclass(frozen=True)
class Says:
    """What a device must say: a `code`, and `words` in its cause and remedy. Without a code, it must report nothing."""

    person: Person
    code: str = ""
    words: tuple[str, ...] = ()
    stops_sync: bool = False


Fault = Callable[[Internet], AbstractContextManager[list[Says]]]
FAULTS: dict[str, Fault] = {}


def fault(function: Callable[[Internet], Iterator[list[Says]]]) -> Fault:
    FAULTS[function.__name__] = contextmanager(function)
    return FAULTS[function.__name__]


def warnings(status: Any) -> list[tuple[str, str, bool]]:
    """Return the code and the text of everything that a status warns of, and whether that stops sync."""
    found = [
        (problem["code"], f"{problem['cause']} {problem['remedy']}", problem["stops_sync"])
        for problem in status["problems"]
    ]
    for folder in status["synced_folders"]:
        found += [
            (issue["code"], issue["reason"], False) for issue in folder["skipped"] + folder["conflicts"]
        ]
    for report in status["redundancy"]:
        if report["durability"]["answer"] == "no":
            found.append(
                ("at-risk", f"{report['durability']['reason']} {report['durability']['next_step']}", False)
            )
    return found if status["pid"] else [*found, ("not-running", "", True)]


def is_healthy(status: Any) -> bool:
    return not warnings(status) and all(
        folder["sync_state"] == "up-to-date" for folder in status["synced_folders"]
    )


def wait_for_status(person: Person, holds: Callable[[Any], bool], what: str) -> Any:
    seen: list[Any] = []

    def check() -> bool:
        seen[:] = [person.answer("status")]
        return holds(seen[0])

    try:
        wait_until(check, WAIT_SECONDS, f"{person.home.name}: {what}")
    except TimeoutError as error:
        error.add_note(orjson.dumps(seen, option=orjson.OPT_INDENT_2).decode())
        raise
    return seen[0]


def wait_for_cause(says: Says) -> Any:
    """Wait until the device names the cause, check that this very status claims no health, and return it."""
    if not says.code:
        return wait_for_status(says.person, is_healthy, "no warning")

    def names_cause(status: Any) -> bool:
        return any(
            (code, stops_sync) == (says.code, says.stops_sync) and all(word in text for word in says.words)
            for code, text, stops_sync in warnings(status)
        )

    status = wait_for_status(says.person, names_cause, f"{says.code} with {says.words}")
    if says.stops_sync:
        assert all(folder["sync_state"] != "up-to-date" for folder in status["synced_folders"])
    if says.code != "not-running" and (says.stops_sync or says.code in BREAKS_A_TRACKER):
        assert re.search(
            "changes wait|would block changes|no other member reaches it", status["trackers_health"]
        )
        # Without a quorum there is no report.
        assert all(report["availability"]["answer"] == "no" for report in status["redundancy"])
    return status


BREAKS_A_TRACKER = {
    f"tracker-{name}" for name in ("unreachable", "stopped", "cut-off", "clock", "disk-full", "disk-stalled")
}


# --- the only tracker runs on Ana's laptop -------------------------------------------------------


def pair(
    internet: Internet, *, is_office: bool = True, maps_port: bool = False
) -> tuple[LaptopTeam, Laptop, Laptop]:
    """Return Ana, who runs the tracker on a small disk, and Ben. Her tracker has recorded his contact."""
    team, router = LaptopTeam(internet), internet.upnp_router()
    mount_small_disk(internet, internet.folder / "ana")
    ana = team.add("ana", router, maps_port=maps_port)
    ben = team.add("ben", router if is_office else None, maps_port=False)
    wait_for_status(
        ana.person, lambda status: status["tracker_reached_at"] and is_healthy(status), "Ben's contact"
    )
    return team, ana, ben


def write_until_rejected(person: Person) -> None:
    """Use up the space that the tracker's log had reserved before its disk was filled."""
    # The first names appear in the manual's picture of an outage.
    names = itertools.chain(
        ["budget", "design", "footage", "models", "press", "releases", "research", "website"],
        (f"project-{number}" for number in itertools.count()),
    )
    wait_until(
        lambda: person.run("group", "create", next(names)).returncode != 0,
        WAIT_SECONDS,
        "a rejection",
    )


@fault
def the_only_trackers_disk_is_full(internet: Internet) -> Iterator[list[Says]]:
    _, ana, ben = pair(internet)
    with full_disk(ana.person.home):
        write_until_rejected(ben.person)
        yield [
            Says(ana.person, "tracker-disk-full", ("on this device", "Free up space"), stops_sync=True),
            Says(
                ben.person, "tracker-disk-full", ("ana's device", "Ask ana to free up space"), stops_sync=True
            ),
        ]


@fault
def the_only_tracker_is_stopped(internet: Internet) -> Iterator[list[Says]]:
    _, ana, ben = pair(internet)
    ana.answer("stop")
    yield [
        Says(ana.person, "tracker-stopped", ("on this device", "trimaran start"), stops_sync=True),
        Says(ben.person, "tracker-unreachable", ("ana's device", "Ask ana to turn on"), stops_sync=True),
    ]
    ana.answer("ui", "--print")  # The launcher runs this.


@fault
def the_trackers_laptop_is_in_a_cafe(internet: Internet) -> Iterator[list[Says]]:
    team, ana, ben = pair(internet, maps_port=True)
    team.go_to_cafe(ana)
    yield [
        Says(
            ana.person,
            "tracker-moved",
            ("no other member", "back to its previous network"),
            stops_sync=True,
        ),
        Says(ben.person, "tracker-unreachable", ("ana's device", "Ask ana"), stops_sync=True),
    ]
    team.go_home(ana)


@fault
def the_trackers_public_address_changes(internet: Internet) -> Iterator[list[Says]]:
    team, ana, ben = pair(internet, is_office=False, maps_port=True)
    team.change_public_address(ana)
    yield [
        Says(ana.person, "tracker-moved", ("new address", "new invite"), stops_sync=True),
        Says(ben.person, "tracker-unreachable", ("ana's device", "Ask ana"), stops_sync=True),
    ]
    ben.answer("join", ana.answer("invite", "create", "crew")["link"])


@fault
def a_firewall_hides_the_only_tracker(internet: Internet) -> Iterator[list[Says]]:
    _, ana, ben = pair(internet)
    with firewall(ana.person.host, "iifname eth0"):
        yield [
            Says(ana.person, "no-contact", ("no other member", "firewall")),
            Says(ben.person, "tracker-unreachable", ("ana's device", "Ask ana"), stops_sync=True),
        ]


@fault
def a_member_leaves_the_trackers_network(internet: Internet) -> Iterator[list[Says]]:
    team, ana, ben = pair(internet)
    team.go_to_cafe(ben)
    (ana.folder / "new").write_text("new")
    yield [
        Says(
            ben.person, "tracker-unreachable", ("ana's device", "ask ana to turn on “Allow"), stops_sync=True
        ),
        Says(ana.person, "at-risk", ("ben",)),
    ]
    team.go_home(ben)


@fault
def a_member_has_no_network(internet: Internet) -> Iterator[list[Says]]:
    _, ana, ben = pair(internet)
    run_on(ben.person.host, "ip link set eth0 down")
    (ana.folder / "new").write_text("new")
    yield [
        Says(ben.person, "no-network", ("Connect",), stops_sync=True),
        Says(ana.person, "at-risk", ("ben",)),
    ]
    run_on(ben.person.host, "ip link set eth0 up; ip route add default via 192.168.1.1")


@fault
def the_only_trackers_laptop_has_no_network(internet: Internet) -> Iterator[list[Says]]:
    _, ana, ben = pair(internet)
    run_on(ana.person.host, "ip link set eth0 down")
    yield [
        Says(ana.person, "no-network", ("Connect",), stops_sync=True),
        Says(ben.person, "tracker-unreachable", ("ana's device",), stops_sync=True),
    ]
    run_on(ana.person.host, "ip link set eth0 up; ip route add default via 192.168.1.1")


@fault
def the_router_is_behind_carrier_grade_nat(internet: Internet) -> Iterator[list[Says]]:
    team, provider = LaptopTeam(internet), internet.router(subnet="100.64.0")
    router = internet.upnp_router(provider)
    ana, ben = team.add("ana", router), team.add("ben", router, maps_port=False)
    yield [Says(ana.person, "router-behind-nat", ("no public address", "provider")), Says(ben.person)]
    assert "Turn on UPnP" not in ana.person.run("status").stdout
    ana.answer("config", "map_port", "false")


# --- three laptops run trackers ------------------------------------------------------------------


@fault
def one_of_three_laptops_sleeps(internet: Internet) -> Iterator[list[Says]]:
    team = LaptopTeam(internet)
    ana, ben, cho = team.three_homes()
    team.close_lid(cho)
    yield [Says(laptop.person, "tracker-unreachable", ("cho's device", "Ask cho")) for laptop in (ana, ben)]
    team.open_lid(cho)


@fault
def two_of_three_laptops_sleep(internet: Internet) -> Iterator[list[Says]]:
    team = LaptopTeam(internet)
    ana, ben, cho = team.three_homes()
    dan = team.add("dan", maps_port=False)
    team.close_lid(ben)
    team.close_lid(cho)
    words = ("ben's device", "cho's device", " or ")
    yield [Says(laptop.person, "tracker-unreachable", words, stops_sync=True) for laptop in (ana, dan)]
    team.open_lid(ben)
    team.open_lid(cho)


# --- the trackers are servers --------------------------------------------------------------------


def both_say(team: ServerTeam, code: str, *words: str, stops_sync: bool = False) -> list[Says]:
    return [Says(person, code, words, stops_sync) for person in (team.ana, team.ben)]


@contextmanager
def killed(*servers: Server) -> Iterator[None]:
    for server in servers:
        server.process.kill()
    yield
    for server in servers:
        server.start()


@fault
def one_server_is_killed(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    with killed(team.servers[0]):
        yield both_say(team, "tracker-unreachable", "server n1", "administrator")


@fault
def two_servers_are_killed(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    with killed(*team.servers[:2]):
        yield both_say(team, "tracker-unreachable", "servers n1 and n2", stops_sync=True)


@fault
def all_servers_are_killed(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    with killed(*team.servers):
        yield both_say(team, "tracker-unreachable", "servers n1, n2 and n3", stops_sync=True)


@fault
def a_server_is_paused(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    assert team.servers[0].process.pause()
    yield both_say(team, "tracker-unreachable", "server n1")
    team.servers[0].process.resume()


@fault
def a_server_is_isolated(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    with firewall(team.servers[0].host, RAFT):
        yield both_say(team, "tracker-cut-off", "server n1", "firewall")


@fault
def all_servers_are_isolated(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    with firewall(team.servers[0].host, RAFT), firewall(team.servers[1].host, RAFT):
        yield both_say(team, "no-quorum", "cannot connect", stops_sync=True)


@fault
def a_member_is_cut_off(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    with firewall(team.ben.host, "tcp dport 7000"):
        yield [
            Says(team.ben, "tracker-unreachable", ("servers n1, n2 and n3",), stops_sync=True),
            Says(team.ana),
        ]


@fault
def a_servers_clock_is_wrong(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    team.servers[1].clock.step(3600)
    yield both_say(team, "tracker-clock", "server n2", "correct that clock")
    team.servers[1].clock.step(0)


@fault
def a_servers_disk_is_full(internet: Internet) -> Iterator[list[Says]]:
    team, numbers = ServerTeam(internet), itertools.count()
    server = team.servers[1]

    def is_full() -> bool:
        (team.anas_folder / "first").write_text(str(next(numbers)))
        return "disk full" in server.get("/readyz")

    with full_disk(server.disk):
        wait_until(is_full, WAIT_SECONDS, "the log needs another block")
        yield both_say(team, "tracker-disk-full", "server n2", "free up space")


@fault
def a_servers_disk_hangs(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    team.servers[0].slow_disk.delay(FROZEN)
    (team.anas_folder / "new").write_text("new")
    yield both_say(team, "tracker-disk-stalled", "server n1", "check that disk")
    team.servers[0].slow_disk.delay(0)


@fault
def all_servers_disks_are_slow(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet)
    for server in team.servers:
        server.slow_disk.delay(6)
    (team.anas_folder / "new").write_text("new")
    yield both_say(team, "tracker-disk-slow", "server", "check that disk")
    for server in team.servers:
        server.slow_disk.delay(0)


@fault
def the_space_quota_is_nearly_used(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet, count=1)
    [server] = team.servers
    settings = server.data / "node.toml"
    usual = settings.read_text()
    with killed(server):
        settings.write_text(f"{usual}\n[service]\nstate_bytes_max = 1048576\n")
    numbers = itertools.count()

    def is_nearly_used() -> bool:
        paths = [team.internet.folder / f"{next(numbers):0100}" for _ in range(10)]
        for path in paths:
            path.write_text(path.name)
        assert team.ana.run("share", *map(str, paths), "--group", "other").returncode == 0
        return bool(server.operator.answer("cluster", "status")["problems"])

    team.ana.answer("group", "create", "other")
    wait_until(is_nearly_used, WAIT_SECONDS, "the quota is nearly used")
    yield both_say(team, "tracker-space-low", "% of their space", "raise the space quota")
    assert "space quota" in next(
        line for line in server.operator.run("tracker", "doctor").stdout.splitlines() if "%" in line
    )
    assert orjson.loads(server.get("/v1/status"))["space_used_percent"] is None
    team.ana.answer("group", "delete", "other", "--yes")


@fault
def a_new_server_cannot_be_reached_at_its_raft_address(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet, count=1)
    first, new = team.servers[0], Server(internet, "n2")
    new.create(first)
    with firewall(new.host, RAFT):
        new.start()
        for server in (first, new):
            assert (
                f"its Raft address {new.host.address}:7100" in server.operator.run("cluster", "status").stdout
            )
        assert first.operator.answer("cluster", "status")["problems"][0]["code"] == "tracker-not-joined"
        assert orjson.loads(first.get("/v1/status"))["joining"] == {}
        yield [Says(team.ana), Says(team.ben)]  # Nothing has changed for the members.
    wait_until(
        lambda: not first.operator.answer("cluster", "status")["problems"], WAIT_SECONDS, "it has joined"
    )


@fault
def a_member_reaches_only_a_load_balancer(internet: Internet) -> Iterator[list[Says]]:
    team, balancer = ServerTeam(internet), internet.router()
    hosts = [server.host for server in team.servers]
    forward_port(balancer, 7000, *hosts)
    team.ben.answer("config", "trackers", f"{balancer.address}:7000")
    with firewall(team.ben.host, f"ip daddr {{ {', '.join(host.address for host in hosts)} }}"):
        yield [Says(team.ben), Says(team.ana)]
        printed = team.ben.run("cluster", "status").stdout
        assert "may fail: yes" in printed and "UNREACHABLE" not in printed
        with killed(team.servers[2]):
            wait_for_cause(Says(team.ben, "tracker-unreachable", ("server n3",)))


# --- a member's device fails ---------------------------------------------------------------------


@fault
def a_members_daemon_is_stopped(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet, count=1)
    team.ben.answer("stop")
    (team.anas_folder / "new").write_text("new")
    yield [Says(team.ben, "not-running", stops_sync=True), Says(team.ana, "at-risk", ("wait for ben",))]
    team.ben.answer("start")


@fault
def a_members_disk_is_full(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet, count=1)
    with full_disk(team.bens_disk):
        (team.anas_folder / "new").write_bytes(os.urandom(DISK_BYTES // 32))
        yield [Says(team.ben, "no-space"), Says(team.ana, "at-risk", ("disk is full", "Ask ben to free"))]


@fault
def a_members_windows_cannot_store_a_name(internet: Internet) -> Iterator[list[Says]]:
    team = ServerTeam(internet, count=1)
    team.ben.answer("stop")
    team.ben.variables |= windows_disk(internet, team.bens_disk)
    team.ben.answer("start")
    (team.anas_folder / "why?").write_text("new")
    yield [
        Says(team.ben, "unstorable", ("'?'",)),
        Says(team.ana, "unstorable-elsewhere", ("ben's device", "Rename it")),
    ]
    (team.anas_folder / "why?").rename(team.anas_folder / "why")


@pytest.mark.ci_cases("the_only_tracker_is_stopped", "the_router_is_behind_carrier_grade_nat")
@pytest.mark.parametrize("name", FAULTS)
def test_status_names_the_cause_until_it_ends(internet: Internet, name: str) -> None:
    with FAULTS[name](internet) as expected:
        for says in expected:
            wait_for_cause(says)
    for says in expected:
        wait_for_status(says.person, is_healthy, "the warning goes")


@pytest.mark.long
async def test_every_surface_gives_the_same_diagnosis_and_an_unauthenticated_client_gets_no_name(
    internet: Internet,
) -> None:
    with ExitStack() as faults:
        on_anas, on_bens = faults.enter_context(the_only_trackers_disk_is_full(internet))
        ben = on_bens.person
        [problem] = wait_for_cause(on_bens)["problems"]
        for words in (
            ["status"],
            ["cluster", "status"],
            ["netcheck"],
            ["group", "list"],
            ["group", "create", "more"],
        ):
            result = ben.run(*words)
            printed = result.stdout + result.stderr
            assert problem["cause"] in printed and problem["remedy"] in printed, printed
            assert "another node" not in printed

        printed = on_anas.person.run("cluster", "config", "registration", "open").stderr
        assert wait_for_cause(on_anas)["problems"][0]["cause"] in printed, "an operator's command says it too"

        url = orjson.loads(ben.run("cluster", "status", "--json").stdout)["nodes"][0]["address"]
        [node] = orjson.loads(run_on(ben.host, f"curl -sk --noproxy '*' {url}/v1/status"))["nodes"]
        assert (node["user"], node["device"]) == ("", "")

        async with running_browser(internet.folder, ben.host) as browser:
            page = await browser.open(ben.answer("ui", "--print")["address"])
            banner = page.locator(".banner")
            assert await banner.inner_text() == f"{problem['cause']} {problem['remedy']}"
            assert await page.get_by_text("Up to date").count() == 0
            await assert_accessible(page)
            await take_screenshot(page, "outage")
            faults.close()
            await banner.wait_for(state="detached", timeout=WAIT_SECONDS * 1000)
