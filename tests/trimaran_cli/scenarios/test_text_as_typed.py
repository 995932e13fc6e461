"""Keys, certificates, passwords and invites work as Windows saves them, and as people paste them."""

from __future__ import annotations

import os
import pty
import select
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.waiting import HANG_SECONDS
from trimaran.settings import load_home_options


def pipe(person: Person, data: bytes, *words: str) -> None:
    """Run a command that must succeed although its stdin stays open."""
    command = [sys.executable, "-m", "trimaran", *words]
    with subprocess.Popen(command, env=person.environment, stdin=subprocess.PIPE) as process:
        process.stdin.write(data)
        process.stdin.flush()
        assert process.wait(HANG_SECONDS) == 0


def test_a_key_file_and_an_invite_from_powershell_work(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    ana.answer("group", "create", "shell")
    key = ana.run("key", "create", "shell", "--name", "ci", "--quiet").stdout.strip()
    (tmp_path / "key").write_text(f'"{key}"\r\n', encoding="utf-16")
    Person(person("job").home, variables={"TRIMARAN_KEY_FILE": str(tmp_path / "key")}).answer("ls", "shell")

    link = ana.answer("invite", "create", "shell")["link"]
    mail = f"Hi Ben,\r\n\r\n> {link[:50]}\r\n> {link[50:]}\r\n"
    pipe(person("ben"), mail.encode("utf-16"), "join", "--name", "ben")


def test_the_prompt_reads_a_wrapped_invite(ana: Person, person: Callable[[str], Person]) -> None:
    ana.answer("group", "create", "mail")
    link = ana.answer("invite", "create", "mail")["link"]
    typed = f"Hi Cho,\n\n> {link[:50]}\n> {link[50:]}\n"
    assert "You are in mail" in person("cho").on_terminal("join", "--name", "cho", typed=typed)


def test_the_rest_of_a_pasted_mail_is_left_for_no_other_reader(
    ana: Person, person: Callable[[str], Person]
) -> None:
    ana.answer("group", "create", "signed")
    typed = f"{ana.answer('invite', 'create', 'signed')['link']}\nRegards\n"
    controller, terminal = pty.openpty()
    os.write(controller, typed.encode())
    command = [sys.executable, "-m", "trimaran", "join", "--name", "eve"]
    subprocess.run(command, env=person("eve").environment, stdin=terminal, timeout=HANG_SECONDS, check=True)
    assert not select.select([terminal], [], [], 0)[0]
    os.close(terminal)
    os.close(controller)


def test_a_password_and_a_ca_in_other_encodings_work(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    pipe(ana, "Geha\u0308lter 2027\r\n".encode("utf-16"), "passwd", "--password-stdin")
    pipe(ana, "Gehälter 2027\nGehälter 2028\n".encode("utf-8-sig"), "passwd", "--password-stdin")
    (tmp_path / "ca.pem").write_text((ana.home / "ca.pem").read_text(), encoding="utf-16")
    cluster = ("--trackers", load_home_options(ana.home).trackers, "--ca", str(tmp_path / "ca.pem"))
    pipe(person("desk"), "Gehälter 2028\r\n".encode("cp1252"), "login", "ana", "--password-stdin", *cluster)


@pytest.mark.parametrize(
    "words", [("register", "dan"), ("cluster", "user", "reset", "ana", "--set-password")]
)
def test_a_password_that_is_not_utf_8_is_not_printed(ana: Person, words: tuple[str, ...]) -> None:
    variables = dict.fromkeys(("TRIMARAN_PASSWORD", "TRIMARAN_NEW_PASSWORD"), "Geh\udce4lter-2027")
    done = Person(ana.home, variables=variables).run(*words)
    assert done.returncode == 2 and "not valid UTF-8" in done.stderr
    assert "lter-2027" not in done.stdout + done.stderr


def test_an_ambiguous_size_is_not_saved(ana: Person) -> None:
    assert ana.rejection("config", "history_size", "50") == (2, "“50” is ambiguous.")
    assert ana.answer("config", "history_size")[0]["value"] == "auto"


def test_a_torrent_file_that_was_taken_for_a_share_is_suggested(ana: Person) -> None:
    (ana.home.parent / "Downloads").mkdir()
    (ana.home.parent / "Downloads/x.torrent").touch()
    assert "trimaran get ./Downloads/x.torrent" in ana.run("get", "Downloads/x.torrent").stderr
