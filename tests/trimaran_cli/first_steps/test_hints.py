"""People meet the common errors, paste the hinted command into a shell, and get on. The names are hostile."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.people import Person
from testkit.ports import free_base_port
from testkit.processes import wait_until

GROUP = "-crew$(touch ran) it's"
FILE = "10.00\u202fAM `touch ran`;.txt"  # macOS puts that space into the names of screenshots
SHARED = f"{GROUP}/{FILE}"


def paste(person: Person, said: str, after: str = ": ", **filled_in: object) -> str:
    """Let bash read the last command that follows `after` and ends a line of `said`, and run it. It must succeed."""
    lines = re.findall(rf"{re.escape(after)}(trimaran .*)$", said, re.MULTILINE)
    assert lines, f"no command after {after!r} in:\n{said}"
    line = lines[-1]
    for placeholder, word in filled_in.items():
        line = line.replace(placeholder, shlex.quote(str(word)))
    script = f'trimaran() {{ printf "%s\\0" "$@"; }}; {line}'
    words = subprocess.check_output(["bash", "-c", script], cwd=person.home.parent, text=True).split("\0")
    assert not (person.home.parent / "ran").exists()
    return says(person, *words[:-1])


def says(person: Person, *words: str, exit_code: int = 0) -> str:
    done = person.run(*words)
    assert done.returncode == exit_code, f"{words}\n{done.stderr}"
    return done.stdout + done.stderr


@pytest.mark.slow
def test_the_hints_of_a_first_week(ana: Person, person: Callable[[str], Person], tmp_path: Path) -> None:
    (source := tmp_path / FILE).write_text("one")
    paste(ana, says(ana, "group", "list"), GROUP="family")
    says(ana, "group", "create", "--", GROUP)
    paste(ana, says(ana, "ls", "--", GROUP), PATH=source)
    paste(ana, says(ana, "invite", "create", "--", GROUP), "To revoke it: ")
    invited = says(ana, "invite", "create", "--", GROUP)

    ben = person("ben")
    (link,) = re.findall(r"trimaran-join:\S+", invited)
    joined = says(ben, "join", link, "--name", "ben")
    assert FILE[-4:] in paste(ben, says(ben, "get", "--", f"{GROUP}/typo", exit_code=3))
    paste(ana, says(ben, "link", "create", "--", SHARED, exit_code=4))  # the owner allows guest links
    paste(ben, says(ben, "link", "create", "--", SHARED, exit_code=3))  # he gets the file
    paste(ben, joined, "To get one: ")
    paste(ben, says(ben, "link", "create", "--", SHARED), "To revoke it: ")
    assert ben.answer("link", "list") == []

    source.write_text("two")
    says(ana, "share", str(source), f"--group={GROUP}", "--replace")
    wait_until(lambda: "new version" in says(ben, "transfer", "list"), 60, "the news of a version")
    paste(ben, says(ben, "transfer", "list"), "To get it: ")
    assert (ben.home.parent / FILE).read_text() == "two"
    paste(ben, says(ben, "transfer", "cancel", "--", SHARED, exit_code=5))
    paste(ben, says(ben, "transfer", "pause", "--", SHARED, exit_code=3))
    paste(ben, says(ben, "link", "revoke", "typo", exit_code=3))
    paste(ben, says(ben, "sync", "remove", "family", exit_code=3))

    says(ana, "invite", "create", "--", GROUP)
    paste(ana, says(ana, "member", "remove", "--", GROUP, "ben"), "a new one: ")
    paste(ben, says(ben, "ls", "--", GROUP, exit_code=4))  # he asks to join
    paste(ana, says(ana, "status"), "To accept: ")
    paste(ben, says(ben, "member", "remove", "--", GROUP, "ben", exit_code=2))
    assert [member["user"] for member in ana.answer("member", "list", "family")["members"]] == ["ana"]
    paste(ana, says(ana, "member", "remove", "family", "typo", exit_code=3), GROUP="family")
    paste(ana, says(ana, "member", "accept", "family", "typo", exit_code=3), GROUP="family")


@pytest.mark.slow
def test_the_hints_of_a_home_that_is_new_stopped_or_signed_out(person: Callable[[str], Person]) -> None:
    cho = person("cho")
    cho.variables = {
        "LOGNAME": "cho",
        "TRIMARAN_BASE_PORT": str(free_base_port(1)),
        "TRIMARAN_LISTEN": "127.0.0.1:0",
    }
    paste(cho, says(cho, "group", "list", exit_code=2))
    says(cho, "stop")
    paste(cho, says(cho, "status"), "Start it: ")
    says(cho, "stop")
    paste(cho, says(cho, "group", "list", exit_code=6))
    says(cho, "logout")
    paste(cho, says(cho, "group", "list", exit_code=4), USER="cho")
    assert cho.answer("status").items() >= {"user": "cho", "signed_in": True}.items()


def test_a_hint_names_the_home_that_the_command_named(
    person: Callable[[str], Person], tmp_path: Path
) -> None:
    dan = person("dan")
    assert "--home" not in says(dan, "group", "list", exit_code=2)
    said = says(dan, "group", "list", "--home", str(tmp_path / "second home"), exit_code=2)
    assert said.endswith(f"For this home, add to each command: --home '{tmp_path}/second home'\n")
