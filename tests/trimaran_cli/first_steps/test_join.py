"""From nothing to a file that another person has: five commands, no password typed, no file copied."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.api.invite_links import InviteLink, new_secret, parse_link
from testkit.people import FILES_OF_AN_UNUSED_HOME, Person
from testkit.ports import free_base_port, free_ports
from testkit.waiting import until


@pytest.fixture(scope="module")
def link_to_crew(ana: Person, tmp_path_factory: pytest.TempPathFactory) -> str:
    """A link for two people. The group has a file."""
    film = tmp_path_factory.mktemp("films") / "holiday.mkv"
    film.write_bytes(bytes(range(256)) * 4096)
    ana.answer("share", str(film), "--group", "crew")  # creates the group
    link: str = ana.answer("invite", "create", "crew", "--uses", "2", "--no-ask")["link"]
    return link


def test_a_link_is_all_that_another_person_needs(
    link_to_crew: str, person: Callable[[str], Person], tmp_path: Path
) -> None:
    ben = person("ben")
    (port,) = free_ports(1)
    ben.home.mkdir()
    (ben.home / "config.toml").write_text(f'listen = "0.0.0.0:{port}"\n')
    joined = ben.answer("join", link_to_crew, "--name", "ben")
    assert (joined["members"], [file["name"] for file in joined["files"]]) == (2, ["holiday.mkv"])
    shown = ben.on_terminal("get", "crew/holiday.mkv", "-o", str(tmp_path), "--limit-download", "2M")
    assert (tmp_path / "holiday.mkv").read_bytes() == bytes(range(256)) * 4096
    _, said, after = shown.partition("holiday.mkv: 1.0 MiB, verified")
    assert said
    assert "\x1b" not in after, "nothing erases the answer"
    assert not ben.answer("join", link_to_crew)["asked"]  # joining twice does no harm
    ben.answer("stop")


async def test_whoever_may_accept_is_told_that_somebody_asks(
    ana: Person, person: Callable[[str], Person], link_to_crew: str
) -> None:
    link = ana.answer("invite", "create", "crew", "--ask")["link"]
    cho = person("cho")
    cho.home.mkdir()
    (port,) = free_ports(1)
    (cho.home / "config.toml").write_text(f'listen = "0.0.0.0:{port}"\n')
    assert cho.answer("join", link, "--name", "cho") == {
        "user": "cho",
        "group": "crew",
        "role": None,
        "asked": True,
    }
    cho.answer("stop")
    notes = ana.home / "background.log"
    await until(lambda: "cho asks to join crew" in notes.read_text(), 10.0, "the running peer says it")
    assert ana.answer("status")["requests"] == [{"group": "crew", "user": "cho", "role": "member"}]


@pytest.mark.parametrize(
    ("change", "code", "says"),
    [
        (lambda link: str(link)[:-5], 2, "That is not a whole link."),
        (
            lambda link: str(link._replace(secret=new_secret())),
            4,
            "That invite has expired, was revoked or was already used.",
        ),
        (lambda link: str(link._replace(pin=new_secret())), 4, "belongs to a different cluster"),
        (lambda link: str(link._replace(tracker="https://127.0.0.1:9")), 6, "does not answer"),
    ],
    ids=["cut", "invented", "another cluster", "unreachable"],
)
def test_a_link_that_does_not_work_leaves_nothing(
    link_to_crew: str, tmp_path: Path, change: Callable[[InviteLink], str], code: int, says: str
) -> None:
    stranger = Person(tmp_path / "home")
    got_code, message = stranger.refusal("join", change(parse_link(link_to_crew)), "--name", "cia")
    assert got_code == code
    assert says in message
    assert {path.name for path in stranger.home.rglob("*")} <= FILES_OF_AN_UNUSED_HOME


def test_a_link_is_not_sent_to_other_trackers_that_an_option_names(link_to_crew: str, tmp_path: Path) -> None:
    code, message = Person(tmp_path / "home").refusal(
        "join", link_to_crew, "--trackers", "https://127.0.0.1:9"
    )
    assert (code, "belongs to a different cluster" in message) == (5, True)


@pytest.mark.slow
def test_a_home_belongs_to_two_clusters(
    ana: Person, link_to_crew: str, person: Callable[[str], Person], tmp_path: Path
) -> None:
    dan = person("dan")
    dan.answer("start", "--name", "dan", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
    (tmp_path / "notes").write_text("for two groups")
    dan.answer("share", str(tmp_path / "notes"), "--group", "crew")
    ana.answer("share", str(tmp_path / "notes"), "--group", "choir")
    dan.answer("join", ana.answer("invite", "create", "choir")["link"], "--name", "dan")
    assert dan.answer("get", "choir/notes", "-o", str(tmp_path / "copy"), "--home", str(dan.home))["verified"]
    listed = dan.run("transfer", "list").stdout
    assert listed.index("crew") < listed.index("In another cluster") < listed.index("choir")

    ana.answer("group", "config", "choir", "public_links", "true")
    dan.answer("link", "revoke", dan.answer("link", "create", "choir/notes")["id"])

    # Both clusters have a group crew. The name keeps its meaning.
    said = dan.run("join", ana.answer("invite", "create", "crew")["link"]).stdout
    other_home = said.split("--home ")[1].split()[0]
    assert [file["name"] for file in dan.answer("ls", "crew")] == ["notes"]
    assert [file["name"] for file in dan.answer("ls", "crew", "--home", other_home)] == ["holiday.mkv"]
    dan.answer("group", "leave", "crew", "--home", other_home)
    # Nor does a link to the first cluster take a name, unless the user agrees.
    own = parse_link(dan.answer("invite", "create", "crew")["link"])._replace(subject="choir")
    assert "another cluster" in dan.refusal("join", str(own))[1]
    assert "Nothing was done" in dan.on_terminal("join", str(own), typed="n\n")
    # A group of the first cluster gets a name that leads to the other one.
    dan.answer("group", "create", "choir", "--config", str(dan.home / "config.toml"))
    assert "in two clusters" in dan.refusal("share", str(tmp_path / "notes"), "--group", "choir")[1]
    dan.answer("stop")
    assert dan.answer("status", "--home", other_home)["pid"] is None


def test_the_link_can_be_typed_so_that_no_process_list_shows_it(link_to_crew: str, tmp_path: Path) -> None:
    done = Person(tmp_path / "home").run("join", "--json", "--name", "cia", stdin=link_to_crew[:-9] + "\n")
    assert (done.returncode, json.loads(done.stderr)["error"]["message"]) == (2, "That is not a whole link.")


def test_links_are_listed_and_revoked_without_their_secrets(ana: Person, link_to_crew: str) -> None:
    made = ana.answer("invite", "create", "crew", "--expires", "1h")
    listed = ana.answer("invite", "list", "crew")
    assert made["id"] in [each["id"] for each in listed]
    assert parse_link(made["link"]).secret not in json.dumps(listed)
    assert ana.answer("invite", "revoke", "crew", made["id"])["invites_revoked"] == 1


async def test_status_tells_of_a_new_version(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    plan = tmp_path / "plan"
    plan.write_text("first")
    ana.answer("share", str(plan), "--group", "planners")
    eve = person("eve")
    made = ana.answer("invite", "create", "planners", "--uses", "3", "--no-ask")
    assert eve.answer("join", made["link"], "--name", "eve")["role"] == "member"
    (listed,) = ana.answer("invite", "list", "planners")
    assert (listed["id"], listed["uses"], listed["used"]) == (made["id"], 3, 1)
    eve.answer("get", "planners/plan", "-o", str(tmp_path / "copy"))
    plan.write_text("second")
    ana.answer("share", str(plan), "--group", "planners", "--replace")
    await until(lambda: "planners/plan has a new version" in eve.run("status").stdout)
    eve.answer(*eve.run("status").stdout.split("To get it: trimaran ")[1].split())
    assert (tmp_path / "copy/plan").read_text() == "second"
    assert "new version" not in eve.run("transfer", "list").stdout
    assert eve.answer("status").keys() >= {"peer_id", "user", "listen", "pid", "page", "reachable", "groups"}
