"""Real daemons recover without a restart after a change of network or a corrected clock."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from chaos_tests.trackers import wall_clock
from testkit import network_namespaces
from testkit.cli_users import Person
from testkit.files import random_file
from testkit.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ss"), reason="needs root, ip and ss"),
]

HOUR_SECONDS = 3600
DAY_SECONDS = 24 * HOUR_SECONDS
# This only bounds a failing test. Without recovery, the shortest wait would be a token's 15 minutes.
PATIENCE_SECONDS = 120


@pytest.fixture
def clock(tmp_path: Path) -> Iterator[wall_clock.WallClock]:
    """The wall clock of Ana's laptop."""
    with closing(wall_clock.WallClock(wall_clock.build(tmp_path), tmp_path / "clock")) as made:
        yield made


@pytest.fixture
def people(tmp_path: Path, clock: wall_clock.WallClock) -> Iterator[tuple[Person, Person]]:
    """Ana, whose laptop will run the tracker, and Ben. Each has a network namespace."""
    with ExitStack() as stack:
        hosts, _ = stack.enter_context(network_namespaces.limited([0, 0]))
        ana = Person(tmp_path / "ana", hosts[0], clock.environment)
        ben = Person(tmp_path / "ben", hosts[1])
        for person in (ana, ben):
            stack.callback(lambda person: person.home.exists() and person.run("stop"), person)
        yield ana, ben


def on(person: Person, *words: str, stdin: str = "") -> str:
    command = [*person.host.prefix, *words]
    return subprocess.run(command, input=stdin, text=True, check=True, capture_output=True).stdout


def create_group(ana: Person) -> None:
    ana.answer("start", "--name", "ana")
    ana.answer("group", "create", "crew")


def join_group(ana: Person, ben: Person) -> None:
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")


def folder_of(person: Person) -> Path:
    return person.home.with_suffix(".work")


async def start_syncing(ana: Person, ben: Person) -> None:
    for person in (ana, ben):
        folder_of(person).mkdir()
        random_file(folder_of(person) / f"first-of-{person.home.name}", 2 << 20)
        person.answer("sync", "add", "crew/work", str(folder_of(person)), "--yes")
    await until_both_have(ana, ben, 2)


async def until_both_have(ana: Person, ben: Person, count: int) -> None:
    def have_all() -> bool:
        return all(len(list(folder_of(person).glob("*-of-*"))) == count for person in (ana, ben))

    await until(have_all, PATIENCE_SECONDS, f"both have {count} files")


async def exchange_edits(ana: Person, ben: Person) -> None:
    for person in (ana, ben):
        random_file(folder_of(person) / f"second-of-{person.home.name}", 1000)
    await until_both_have(ana, ben, 4)


async def test_a_device_leaves_no_connection_at_its_old_address(people: tuple[Person, Person]) -> None:
    ana, ben = people
    create_group(ana)
    join_group(ana, ben)
    await start_syncing(ana, ben)
    ana_port = ana.answer("status")["listen"].rpartition(":")[2]

    def old_connections() -> str:
        ends = "src", ben.host.address, "dst", f"{ana.host.address}:{ana_port}"
        return on(ben, "ss", "-Htn", "state", "established", *ends)

    assert old_connections()
    move = "addr flush dev eth0\naddr add 10.77.0.77/16 dev eth0\nroute add default via 10.77.255.254\n"
    on(ben, "ip", "-b", "-", stdin=move)
    await until(lambda: not old_connections(), what="Ben closes his dead connections", poll_seconds=0.3)
    await exchange_edits(ana, ben)


@pytest.mark.ci_cases("month-ahead")
@pytest.mark.parametrize(
    "error_seconds",
    [
        pytest.param(31 * DAY_SECONDS, id="month-ahead"),
        pytest.param(2 * HOUR_SECONDS, id="hours-ahead"),
        pytest.param(-2 * HOUR_SECONDS, id="hours-behind"),
        pytest.param(-31 * DAY_SECONDS, id="month-behind"),
    ],
)
async def test_sync_resumes_when_the_trackers_clock_is_corrected(
    people: tuple[Person, Person], clock: wall_clock.WallClock, error_seconds: int
) -> None:
    ana, ben = people
    create_group(ana)
    join_group(ana, ben)
    await start_syncing(ana, ben)
    # At its start, each daemon gets a certificate and a token that are dated by the wrong clock.
    for person in (ben, ana):
        person.answer("stop")
    clock.step(error_seconds)
    for person in (ana, ben):
        certificate = person.home / "peer.pem"
        old = certificate.read_bytes()
        person.answer("start")
        await until(lambda file=certificate, old=old: file.read_bytes() != old)

    def ben_reports_skew() -> bool:
        return "the trackers' clock" in ben.answer("status")["reachability"]

    await until(ben_reports_skew, poll_seconds=0.5)
    clock.step(0)
    await exchange_edits(ana, ben)
    await until(lambda: not ben_reports_skew(), PATIENCE_SECONDS, poll_seconds=0.5)


@pytest.mark.long
@pytest.mark.parametrize("error_days", [31, -2 * 365])
async def test_a_cluster_that_was_created_with_a_wrong_clock_works_after_the_correction(
    people: tuple[Person, Person], clock: wall_clock.WallClock, error_days: int
) -> None:
    ana, ben = people
    clock.step(error_days * DAY_SECONDS)
    create_group(ana)
    certificate = ana.home / "peer.pem"
    old = certificate.read_bytes()
    clock.step(0)
    await until(lambda: certificate.read_bytes() != old, PATIENCE_SECONDS, "Ana has a new certificate")
    join_group(ana, ben)
    await start_syncing(ana, ben)
