"""Joining a group with an invite, without typing a password or copying a file."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.api.invite_links import InviteLink, new_secret, parse_invite_link
from testkit.cli_users import UNUSED_HOME_FILES, Person
from testkit.network.ports import free_base_port, free_ports, own_tracker_port
from testkit.waiting import until


@pytest.fixture(scope="module")
def invite_to_crew(ana: Person, tmp_path_factory: pytest.TempPathFactory) -> str:
    """An invite for two users, to a group with one file."""
    film = tmp_path_factory.mktemp("films") / "holiday.mkv"
    film.write_bytes(bytes(range(256)) * 4096)
    ana.answer("share", str(film), "--group", "crew")  # This creates the group.
    link: str = ana.answer("invite", "create", "crew", "--uses", "2", "--no-ask")["link"]
    return link


def test_invite_is_all_that_a_new_user_needs(
    invite_to_crew: str, person: Callable[[str], Person], tmp_path: Path
) -> None:
    ben = person("ben")
    (port,) = free_ports(1)
    ben.home.mkdir()
    (ben.home / "config.toml").write_text(f'listen = "0.0.0.0:{port}"\n')
    joined = ben.answer("join", invite_to_crew, "--name", "ben")
    assert (joined["members"], [file["name"] for file in joined["files"]]) == (2, ["holiday.mkv"])
    shown = ben.on_terminal("get", "crew/holiday.mkv", "-o", str(tmp_path), "--limit-download", "2M")
    assert (tmp_path / "holiday.mkv").read_bytes() == bytes(range(256)) * 4096
    _, said, after = shown.partition("holiday.mkv: 1.0 MiB, verified")
    assert said
    assert "\x1b" not in after, "nothing erases the answer"
    assert not ben.answer("join", invite_to_crew)["asked"]  # Joining is idempotent.
    ben.answer("stop")


async def test_admins_are_notified_of_a_join_request(
    ana: Person, person: Callable[[str], Person], invite_to_crew: str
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
        (lambda link: str(link)[:-5], 2, "The link is incomplete."),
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
def test_invalid_invite_leaves_the_home_unchanged(
    invite_to_crew: str, tmp_path: Path, change: Callable[[InviteLink], str], code: int, says: str
) -> None:
    newcomer = Person(tmp_path / "home")
    got_code, message = newcomer.rejection("join", change(parse_invite_link(invite_to_crew)), "--name", "cia")
    assert got_code == code
    assert says in message
    assert {path.name for path in newcomer.home.rglob("*")} <= UNUSED_HOME_FILES


def test_invite_is_not_sent_to_another_cluster_named_by_an_option(
    invite_to_crew: str, tmp_path: Path
) -> None:
    other_founder = Person(tmp_path / "other_founder")
    other_founder.variables |= own_tracker_port()
    other_founder.answer("start", "--name", "mal")
    (setting,) = other_founder.answer("config", "trackers")
    code, message = Person(tmp_path / "home").rejection(
        "join", invite_to_crew, "--trackers", setting["value"]
    )
    assert (code, "belongs to a different cluster. Nothing was sent" in message) == (4, True)


@pytest.mark.slow
def test_a_home_belongs_to_two_clusters(
    ana: Person, invite_to_crew: str, person: Callable[[str], Person], tmp_path: Path
) -> None:
    dan = person("dan")
    dan.answer("start", "--name", "dan", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
    (tmp_path / "notes").write_text("for two groups")
    dan.answer("share", str(tmp_path / "notes"), "--group", "crew")
    ana.answer("group", "create", "choir")
    ana.answer("share", str(tmp_path / "notes"), "--group", "choir")
    dan.answer("join", ana.answer("invite", "create", "choir")["link"], "--name", "dan")
    assert dan.answer("get", "choir/notes", "-o", str(tmp_path / "copy"), "--home", str(dan.home))["verified"]
    listed = dan.run("transfer", "list").stdout
    assert listed.index("crew") < listed.index("In another cluster") < listed.index("choir")
    assert "in another cluster too" in dan.run("netcheck").stderr

    ana.answer("group", "config", "choir", "public_links", "true")
    dan.answer("link", "revoke", dan.answer("link", "create", "choir/notes")["id"])

    # Both clusters have a group crew. The name still refers to the first one.
    said = dan.run("join", ana.answer("invite", "create", "crew")["link"]).stdout
    other_home = said.split("--home ")[1].split()[0]
    assert [file["name"] for file in dan.answer("ls", "crew")] == ["notes"]
    assert [file["name"] for file in dan.answer("ls", "crew", "--home", other_home)] == ["holiday.mkv"]
    dan.answer("group", "leave", "crew", "--home", other_home)
    # An invite to the primary cluster does not take over a name either, unless the user agrees.
    own = parse_invite_link(dan.answer("invite", "create", "crew")["link"])._replace(subject="choir")
    assert "another cluster" in dan.rejection("join", str(own))[1]
    assert "Nothing was done" in dan.on_terminal("join", str(own), typed="n\n")
    # A group in the primary cluster gets a name that refers to the other cluster.
    dan.answer("group", "create", "choir", "--config", str(dan.home / "config.toml"))
    assert "in two clusters" in dan.rejection("share", str(tmp_path / "notes"), "--group", "choir")[1]
    dan.answer("stop")
    assert dan.answer("status", "--home", other_home)["pid"] is None
    assert f"Start it: trimaran --home {other_home} start" in dan.run("status").stdout


def test_invite_to_a_missing_group_suggests_creating_it(ana: Person) -> None:
    assert "trimaran group create nowhere" in ana.run("invite", "create", "nowhere").stderr


def test_invite_can_be_passed_on_stdin(invite_to_crew: str, tmp_path: Path) -> None:
    done = Person(tmp_path / "home").run("join", "--json", "--name", "cia", stdin=invite_to_crew[:-9] + "\n")
    assert (done.returncode, json.loads(done.stderr)["error"]["message"]) == (2, "The link is incomplete.")


def test_invites_are_listed_and_revoked_without_their_secrets(ana: Person, invite_to_crew: str) -> None:
    made = ana.answer("invite", "create", "crew", "--expires", "1h")
    listed = ana.answer("invite", "list", "crew")
    assert made["id"] in [invite["id"] for invite in listed]
    assert parse_invite_link(made["link"]).secret not in json.dumps(listed)
    assert ana.answer("invite", "revoke", "crew", made["id"])["invites_revoked"] == 1


async def test_status_reports_a_new_version(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    plan = tmp_path / "plan"
    plan.write_text("first")
    ana.answer("group", "create", "planners")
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
