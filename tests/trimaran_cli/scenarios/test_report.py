"""`trimaran report` describes a real device in any state, and contains no credential."""

from __future__ import annotations

import base64
import os
import re
import secrets
import signal
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from testkit.cli_users import Person, first_json_output
from testkit.files import write
from testkit.network.ports import free_base_port
from testkit.processes import wait_until
from trimaran import __version__
from trimaran.home import lock_holder

TOKEN = re.compile(rb"eyJ[\w-]+\.[\w-]+\.[\w-]+")
PRIVATE_KEY = re.compile(r"-----BEGIN[A-Z ]*PRIVATE KEY-----[^-]+-----END[A-Z ]*PRIVATE KEY-----")
# A secret counts as leaked if the report has any part of it that is this long.
PART_CHARS = 16


def report_of(person: Person) -> str:
    path = Path(person.answer("report")["path"])
    assert path.stat().st_mode & 0o777 == 0o600
    assert path.parent != person.home.parent, "the working directory may be a synced folder"
    text = path.read_text()
    path.unlink()
    return text


@pytest.fixture
def user(tmp_path: Path) -> Person:
    user = Person(tmp_path / "home")
    user.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    return user


def test_the_report_has_no_credential(tmp_path: Path) -> None:
    planted = {
        name: secrets.token_hex(12)
        for name in (
            "password",
            "proxy password",
            "URL password",
            "hook argument",
            "hook output",
            "file content",
        )
    }
    proxy = f"http://ana:{planted['proxy password']}@127.0.0.1:9"
    variables = {"HTTPS_PROXY": proxy, "NO_PROXY": "*", "TRIMARAN_NEW_PASSWORD": planted["password"]}
    ana = Person(tmp_path / "home", variables=variables)
    ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    ana.answer("config", "log_level", "debug")
    ana.answer("passwd")
    source = write(tmp_path / "model", weights=planted["file content"])
    ana.answer("share", str(source), "--group", "crew")
    ana.answer("group", "config", "crew", "public_links", "true")
    (tmp_path / "output").write_text(planted["hook output"])
    hook = f"cat {tmp_path / 'output'}; false {planted['hook argument']}"
    ana.answer("sync", "add", "crew/model", str(tmp_path / "mirror"), "--mode", "mirror", "--exec", hook)
    wait_until(
        lambda: planted["hook output"] in (ana.home / "peer.log").read_text(), 120, "the hook's failure"
    )

    sender = ana.start("send", str(source))
    try:
        links = {
            "send link": first_json_output(sender)["link"],
            "public link": ana.answer("link", "create", "crew/model/weights")["url"],
            "access key": ana.answer("key", "create", "crew", "--name", "robot")["key"],
            "group invite": ana.answer("invite", "create", "crew")["link"],
            "device invite": ana.answer("invite", "create", "--device")["link"],
            "tracker invite": ana.answer("invite", "create", "--tracker")["link"],
            "account invite": ana.answer("invite", "create", "--account")["link"],
            "web UI code": ana.answer("ui")["address"],
        }
        with closing(sqlite3.connect(ana.home / "state.db")) as database:
            settings = b" ".join(body for (body,) in database.execute("SELECT body FROM settings"))
        tokens = {f"token {number}": token.decode() for number, token in enumerate(TOKEN.findall(settings))}
        texts = {
            path: path.read_text(errors="replace")
            for path in ana.home.rglob("*")
            if path.suffix in (".pem", ".key")
        }
        keys = {str(path): key for path, text in texts.items() for key in PRIVATE_KEY.findall(text)}
        assert tokens and len(keys) >= 5  # The peer, the login, the CA, the node and the operator.

        # No log has these, unless an error of some library quotes one.
        quoted = "".join(
            f"error in {text}\n" for text in (*links.values(), *tokens.values(), *keys.values(), proxy)
        )
        for name in ("peer.log.1", "background.log", "tracker/tracker.log", "crash-20270103T120000Z.log"):
            with (ana.home / name).open("a") as log:
                log.write(quoted)
        ana.variables["TRIMARAN_KEY"] = links["access key"]
        ana.variables["TRIMARAN_LINK_URL"] = f"https://ana:{planted['URL password']} x@files.example"
        report = report_of(ana)
    finally:
        sender.kill()

    # The host of a link is no secret, and the start of a key is the same in all keys.
    secret_parts = {
        f"{name} {part}": part
        for name, link in links.items()
        for part in re.split(r"[/#:]", link)
        if len(part) >= PART_CHARS and not part.startswith("trimaran-")
    }
    assert all(any(label.startswith(name) for label in secret_parts) for name in links)
    secret_parts |= {name: token.rpartition(".")[2] for name, token in tokens.items()}
    secret_parts |= {name: key.splitlines()[1][-PART_CHARS:] for name, key in keys.items()}
    credentials = (
        planted
        | secret_parts
        | {"proxy header": base64.b64encode(f"ana:{planted['proxy password']}".encode()).decode()}
    )
    for name, secret in credentials.items():
        assert len(secret) >= PART_CHARS, name
        parts = (secret[start : start + PART_CHARS] for start in range(len(secret) - PART_CHARS + 1))
        assert not any(part in report for part in parts), name
    for expected in (
        __version__,
        "HTTPS_PROXY",
        "hook-failed",
        "the file watcher",
        '"name": "TLS"',
        "starting RunHook(",
        "error in ",
    ):
        assert expected in report


@pytest.mark.long
def test_the_report_of_a_stopped_daemon_leaves_it_stopped(user: Person) -> None:
    user.answer("stop")
    report = report_of(replace(user, variables=user.variables | {"CI": "true"}))
    assert '"daemon_before_this_report": "not running"' in report and "the daemon has stopped" in report
    assert lock_holder(user.home) is None


@pytest.mark.long
def test_the_report_of_a_hung_daemon_has_its_log(user: Person) -> None:
    pid = user.answer("status")["pid"]
    os.kill(pid, signal.SIGSTOP)
    try:
        report = report_of(user)
    finally:
        os.kill(pid, signal.SIGCONT)
    assert "did not respond" in report and f"the daemon of Trimaran {__version__} starts" in report
    assert user.answer("status")["pid"] == pid


def test_the_report_of_a_daemon_that_cannot_start_has_the_reason(user: Person) -> None:
    user.answer("stop")
    with closing(sqlite3.connect(user.home / "state.db")) as database:
        database.execute("PRAGMA user_version=99")
    assert "upgrade Trimaran" in report_of(user)


def test_the_report_replaces_nothing(tmp_path: Path) -> None:
    user = Person(tmp_path / "home")
    write(tmp_path, notes="mine")
    for output in ("notes", ".", "missing/report.txt"):
        assert user.rejection("report", "-o", output)[0] == 2
    assert (tmp_path / "notes").read_text() == "mine"
    assert user.answer("report", "-o", "report.txt") == {"path": str(tmp_path / "report.txt")}


def test_the_report_follows_no_link_in_place_of_a_log(user: Person, tmp_path: Path) -> None:
    (user.home / "crash-1.log").symlink_to(write(tmp_path, private="not for the report") / "private")
    os.mkfifo(user.home / "crash-2.log")
    assert "not for the report" not in report_of(user)
