"""Default and repeated arguments, hints for plain members, and the replacement of an outdated daemon."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.cli_users import Person, install_startup_code
from testkit.network.ports import free_base_port


def test_many_paths_create_one_group_and_are_reported_in_order(
    person: Callable[[str], Person], tmp_path: Path
) -> None:
    paths = [tmp_path / name for name in ("id_ed25519", *(f"file{number}" for number in range(12)))]
    for path in paths:
        path.write_text(path.name)
    zoe = person("zoe")
    zoe.answer("start", "--name", "zoe", "--base-port", str(free_base_port(1)))
    done = zoe.run("share", *map(str, paths), "--group", "new", "--json")
    zoe.answer("stop")
    results = [json.loads(line) for line in done.stdout.splitlines()]
    assert (done.returncode, [result["name"] for result in results]) == (2, [path.name for path in paths[1:]])
    assert sum(result["is_group_new"] for result in results) == 1


def test_several_paths_go_to_the_only_group(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    a, b, c, other_a = paths = [tmp_path / name for name in ("a", "b", "c", "other/a")]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.write_text(str(path))
    assert ana.rejection("share", str(a)) == (2, "You are in no group yet.")
    ana.answer("group", "create", "crew")
    assert "same name" in ana.rejection("share", str(a), str(other_a), "--replace")[1]
    assert ana.rejection("share", str(a), "without", "quotes")[0] == 3
    (key := tmp_path / "id_ed25519").write_text("")
    assert ana.rejection("share", str(key), str(ana.home / "login.pem"))[0] == 2
    assert ana.answer("ls") == []
    ana.answer("share", str(other_a))
    done = ana.run("share", str(b), str(a), str(c), "--json")
    assert (done.returncode, [json.loads(line)["name"] for line in done.stdout.splitlines()]) == (
        5,
        ["b", "c"],
    )

    ben = person("ben")
    ben.variables["XDG_CONFIG_HOME"] = str(tmp_path)
    link = ana.answer("invite", "create", "crew")["link"]
    assert "start --at-login" in ben.on_terminal("join", link, "--name", "ben")
    assert [file["name"] for file in ben.answer("ls")] == ["a", "b", "c"]
    assert "cluster offer" in ana.run("status").stdout
    assert "invite create --tracker" not in ben.run("status").stdout, "it would fail"
    assert "start --at-login" in ben.on_terminal("start")
    said = ben.on_terminal("start", "--at-login")
    assert "start --at-login" not in said
    assert str(next(tmp_path.glob("systemd/user/*.service"))) in said
    assert "loginctl enable-linger" in said
    (service,) = tmp_path.glob("systemd/user/*.service")
    assert "Removed the login service" in ben.run("stop").stdout
    assert "login service" not in ben.run("stop").stdout and not service.exists()
    assert ben.answer("start")["login_file"] == str(service) and service.exists()
    service.unlink()  # The user no longer wants it.
    ben.answer("stop")
    assert ben.answer("start")["login_file"] is None and not service.exists()

    ana.answer("group", "create", "choir")
    assert ana.rejection("share", str(a)) == (2, "You are in several groups: choir, crew.")


def test_get_reports_a_missing_path_beside_an_existing_one(ana: Person, tmp_path: Path) -> None:
    (tmp_path / "parts").mkdir()
    (tmp_path / "parts/here").write_text("here")
    ana.answer("share", str(tmp_path / "parts"), "--group", "crew")
    code, message = ana.rejection("get", "crew/parts/here", "crew/parts/typo", "-o", str(tmp_path / "out"))
    assert code == 3 and "typo" in message
    assert (tmp_path / "out/parts/here").read_text() == "here"


@pytest.mark.slow
@pytest.mark.parametrize(("version", "is_replaced"), [("1.2.0", True), ("9.0.0", False)])
def test_any_command_replaces_an_older_daemon_and_is_refused_by_a_newer_one(
    person: Callable[[str], Person], tmp_path: Path, version: str, is_replaced: bool
) -> None:
    variables = install_startup_code(
        tmp_path, f"import trimaran\ntrimaran.version.__version__ = {version!r}\n"
    )
    current = person("dan")
    other = Person(current.home, variables=variables)
    before = other.answer(
        "start", "--name", "dan", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1))
    )
    if not is_replaced:
        refused = current.run("ls")
        assert refused.returncode == 5
        assert "Upgrade the trimaran package of this program or command to 9.0.0" in refused.stderr
    status = (current if is_replaced else other).answer("status")
    assert status["pid"] is not None
    assert (status["pid"] != before["pid"]) == is_replaced
    assert status["trackers"] == {"answering": 1, "all": 1}


def test_busy_port_is_not_saved_for_the_tracker(person: Callable[[str], Person]) -> None:
    dan = person("dan")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert dan.rejection("start", "--name", "dan", "--base-port", str(taken.getsockname()[1]))[0] == 5
    assert not (dan.home / "tracker").exists()
