"""`start` and `stop`: each home has one daemon, which the other commands use."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import ssl
import subprocess
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from cluster.api.invite_links import parse_invite_link
from cluster.node.config import http_address, load_config
from testkit.cli_users import Person, install_startup_code
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import wait_until
from testkit.waiting import HANG_SECONDS, until
from trimaran.home import lock_holder


def move_to_another_network(tracker: Path) -> None:
    """Make it look as if the machine had a different address when its tracker last ran."""
    host, settings = http_address(load_config(tracker, environment={}).http).host, tracker / "node.toml"
    settings.write_text(settings.read_text().replace(f"{host}:", "127.0.0.99:"))


def test_start_needs_only_a_name_and_stores_the_password_privately(ana: Person) -> None:
    assert ana.answer("status").items() >= {"user": "ana", "signed_in": True}.items()
    assert (ana.home / "login.pem").stat().st_mode & 0o777 == 0o600


def test_only_the_team_learns_the_name_of_the_trackers_device(person: Callable[[str], Person]) -> None:
    hal = Person(person("hal").home, variables={"TRIMARAN_MACHINE": "millers-laptop"})
    hal.answer("start", "--name", "hal", "--base-port", str(free_base_port(1)))
    port = load_config(hal.home / "tracker").http_listen.port
    with closing(HTTPSConnection("127.0.0.1", port, context=ssl._create_unverified_context())) as connection:
        connection.request("GET", "/v1/status")
        public = connection.sock.getpeercert(binary_form=True) + connection.getresponse().read()
    assert b"home-1" in public and b"miller" not in public
    shown = "home-1 runs on hal's millers-laptop."
    wait_until(lambda: shown in hal.run("cluster", "status").stdout, HANG_SECONDS, "the device is named")


def test_second_start_finds_the_running_daemon(ana: Person) -> None:
    first, second = ana.answer("start"), ana.answer("start")
    assert first["pid"] == second["pid"]
    assert not first["started"]


def test_settings_in_the_environment_reach_the_daemon(person: Callable[[str], Person]) -> None:
    gil = person("gil")
    starter = Person(gil.home, variables={"TRIMARAN_COMPRESS": "never", "TRIMARAN_LISTEN": "127.0.0.1:0"})
    starter.answer("start", "--name", "gil", "--base-port", str(free_base_port(1)))
    assert gil.answer("config", "compress") == [
        {"key": "compress", "value": "never", "source": "environment"}
    ]
    gil.answer("stop")


def test_start_warns_when_the_name_option_is_ignored(ana: Person) -> None:
    assert "already has the account ana" in ana.run("start", "--name", "anna").stderr


def test_status_reports_a_revoked_session(ana: Person, person: Callable[[str], Person]) -> None:
    dan = person("dan")
    assert "trimaran start" in dan.run("status").stderr
    ana.answer("group", "create", "leavers")
    dan.answer("join", ana.answer("invite", "create", "leavers")["link"], "--name", "dan")
    ana.answer("cluster", "user", "disable", "dan")
    said = dan.run("status").stdout
    assert "trimaran login dan" in said and "can reach" not in said
    assert dan.answer("status")["signed_in"] is False


@pytest.mark.slow
def test_working_listen_address_is_saved_and_status_reports_a_stalled_sync(
    person: Callable[[str], Person], tmp_path: Path
) -> None:
    eve, base = person("eve"), free_base_port(1)
    assert eve.run("start", "--base-port", str(base), "--listen", f"0.0.0.0:{base}").returncode != 0
    listen = f"0.0.0.0:{free_ports(1)[0]}"
    eve.answer("start", "--listen", listen)
    eve.answer("stop")
    with socket.create_server(("", base)):
        assert "then run: trimaran start" in eve.run("start").stderr
    assert eve.answer("start")["listen"] == listen

    eve.answer("group", "create", "crew")
    assert eve.answer("sync", "add", "crew", str(tmp_path / "crew"), "--include", "*.jpg")["include"] == [
        "*.jpg"
    ]
    (tmp_path / "crew").rename(tmp_path / "moved")
    assert eve.answer("status")["synced_folders"][0]["reason"]
    eve.answer("stop")


def test_other_commands_use_the_daemon(ana: Person, tmp_path: Path) -> None:
    (tmp_path / "song.flac").write_bytes(b"la" * 1000)
    ana.answer("group", "create", "choir")
    ana.answer("share", str(tmp_path / "song.flac"), "--group", "choir")  # The command returns immediately.
    assert [row["name"] for row in ana.answer("transfer", "list")] == ["song.flac"]


def test_status_reports_user_trackers_and_requests(ana: Person) -> None:
    status = ana.answer("status")
    assert (status["user"], status["trackers"], status["requests"]) == ("ana", {"answering": 1, "all": 1}, [])


def test_a_device_that_has_used_the_password_needs_it_after_a_logout(
    ana: Person, person: Callable[[str], Person]
) -> None:
    cho = person("cho")
    ana.answer("group", "create", "locksmiths")
    cho.answer("join", ana.answer("invite", "create", "locksmiths")["link"], "--name", "cho")
    done = cho.run("passwd", "--password-stdin", stdin="correct horse battery staple\n")
    assert done.returncode == 0, done.stderr
    cho.answer("logout")
    assert cho.rejection("login", "cho") == (2, "There is no terminal on which to type the password.")
    done = cho.run("login", "cho", "--password-stdin", stdin="correct horse battery staple\n")
    assert done.returncode == 0, done.stderr


async def test_command_restarts_the_daemon_after_a_crash_but_not_after_stop(ana: Person) -> None:
    port = ana.answer("start")
    tracker = int((ana.home / "tracker/lock").read_text())
    os.kill(tracker, signal.SIGSTOP)  # This delays the tracker in noticing that its daemon has died.
    os.kill(port["pid"], signal.SIGKILL)

    async def has_ended() -> bool:
        with suppress(ProcessLookupError):
            os.kill(port["pid"], 0)
            return False
        return True

    await until(has_ended, what="the peer has ended")
    threading.Timer(3.0, os.kill, (tracker, signal.SIGCONT)).start()
    assert ana.answer("status").items() >= {"user": "ana", "signed_in": True}.items()
    assert ana.answer("start")["pid"] != port["pid"]

    assert ana.answer("stop") == {"stopped": True}
    assert ana.answer("stop") == {"stopped": False}
    move_to_another_network(ana.home / "tracker")
    rejected = ana.run("group", "list")
    assert rejected.returncode == 6 and "Start it: trimaran start" in rejected.stderr
    assert ana.answer("start")["started"]
    ana.answer("group", "create", "movers")
    assert "127.0.0.99" not in repr(
        tuple(parse_invite_link(ana.answer("invite", "create", "movers")["link"]))
    )


@pytest.mark.slow
def test_start_does_not_register_a_deleted_user_again(ana: Person, person: Callable[[str], Person]) -> None:
    ben = person("ben")
    ana.answer("group", "create", "travellers")
    ben.answer("join", ana.answer("invite", "create", "travellers")["link"], "--name", "ben")
    ben.answer("stop")
    operator = ("--operator", str(ana.home / "tracker"))
    ana.answer("cluster", "user", "delete", "ben", *operator)
    assert ben.run("start").returncode != 0
    assert "ben" not in ana.run("cluster", "user", "list", *operator).stdout


@pytest.mark.slow
def test_a_new_home_does_not_take_the_port_of_a_stopped_one(
    ana: Person, person: Callable[[str], Person]
) -> None:
    ana.answer("group", "create", "neighbours")
    dev, eva = person("dev"), person("eva")
    dev.answer("join", ana.answer("invite", "create", "neighbours")["link"], "--name", "dev")
    dev.answer("stop")
    eva.answer("join", ana.answer("invite", "create", "neighbours")["link"], "--name", "eva")
    again = dev.answer("start")
    assert again["started"]

    dev.answer("stop")
    # Another program takes the port.
    with socket.create_server(("", int(again["listen"].rpartition(":")[2]))):
        started = dev.run("start")
        assert started.returncode == 0, started.stderr
        assert "is in use" in started.stderr
        assert dev.answer("status")["listen"] != again["listen"]
        dev.answer("stop")
    assert dev.answer("start")["listen"] == again["listen"]


@pytest.mark.slow
def test_reader_is_not_advised_to_add_a_replica(ana: Person, person: Callable[[str], Person]) -> None:
    ana.answer("group", "create", "library")
    ray, next_device = person("ray"), person("ray2")
    ray.answer("join", ana.answer("invite", "create", "library", "--read-only")["link"], "--name", "ray")
    joined = next_device.run("join", ray.answer("invite", "create", "--device")["link"])
    assert joined.returncode == 0 and "replica add" not in joined.stderr
    said = ray.run("replica", "list", "library")
    assert "but a reader" in said.stdout + said.stderr


@pytest.mark.slow
def test_invite_with_a_new_address_updates_the_running_daemon(
    ana: Person, person: Callable[[str], Person]
) -> None:
    ana.answer("group", "create", "nomads")
    fay = person("fay")
    fay.answer("join", ana.answer("invite", "create", "nomads")["link"], "--name", "fay")
    link = parse_invite_link(ana.answer("invite", "create", "nomads")["link"])
    address = re.sub(r"//[^:]+", "//localhost", link.tracker)
    fay.answer("join", str(link._replace(tracker=address, other_trackers=())))
    assert not fay.answer("start")["started"]
    assert address in fay.answer("config", "trackers")[0]["value"]
    assert fay.answer("status")["groups"] == ["nomads"]


def test_the_documented_curl_example_works(ana: Person) -> None:
    page = (Path(__file__).parents[3] / "docs/reference/http.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"^curl .*--cert .*", page, re.MULTILINE)
    (node,) = ana.answer("cluster", "status")["nodes"]
    variables = {"TRIMARAN_HOME": str(ana.home), "TRACKER": node["address"], "PATH": os.environ["PATH"]}
    done = subprocess.run(["sh", "-c", example], env=variables, capture_output=True, check=True)
    assert json.loads(done.stdout)["user"] == "ana"


def test_a_command_that_resumes_sync_after_stop_starts_the_tracker_too(
    person: Callable[[str], Person], tmp_path: Path
) -> None:
    gus = person("gus")
    gus.answer("start", "--name", "gus", "--base-port", str(free_base_port(1)))
    gus.answer("group", "create", "crew")
    gus.answer("sync", "add", "crew/work", str(tmp_path / "work"), "--yes")
    gus.answer("stop")
    gus.answer("sync", "resume", "crew/work")
    assert gus.answer("status")["trackers"] == {"answering": 1, "all": 1}


async def test_start_after_a_crash_says_that_it_has_started_the_daemon(
    person: Callable[[str], Person],
) -> None:
    hal = person("hal")
    pid = hal.answer("start", "--name", "hal", "--base-port", str(free_base_port(1)))["pid"]
    os.kill(pid, signal.SIGKILL)
    await until(lambda: lock_holder(hal.home) is None)
    assert hal.answer("start")["started"]
    assert not hal.answer("start")["started"]


async def test_start_does_not_claim_a_tracker_that_has_failed(person: Callable[[str], Person]) -> None:
    ida = person("ida")
    assert ida.answer("start", "--name", "ida", "--base-port", str(free_base_port(1)))["has_tracker"]
    tracker = ida.home / "tracker"
    (tracker / "cluster.json").write_text("damaged")
    os.kill(int((tracker / "lock").read_text()), signal.SIGKILL)
    await until(lambda: lock_holder(tracker) is None)
    assert not ida.answer("start")["has_tracker"]
    assert "tracker has stopped" in ida.run("start").stderr


def test_a_system_without_replicas_is_not_advised_to_add_one(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    ana.answer("group", "create", "office")
    ana.answer("share", __file__, "--group", "office")
    win = person("win")
    win.variables = install_startup_code(
        tmp_path, "from trimaran.system import features\nfeatures.MISSING_FEATURES = frozenset({'replicas'})"
    )
    link = ana.answer("invite", "create", "office")["link"]
    for words in (("join", link, "--name", "win"), ("replica", "list"), ("replica", "list", "office")):
        done = win.run(*words)
        assert done.returncode == 0, done.stderr
        advice = [line for line in (done.stdout + done.stderr).splitlines() if "replica add" in line]
        assert all(words[0] == "replica" and "Linux device" in line for line in advice)
