"""The commands suggested by common errors work when pasted into a shell, even with malicious names."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.cli_users import Person, run_as_job
from testkit.files import write
from testkit.network.ports import free_base_port
from testkit.processes import wait_until

GROUP = "-crew$(touch ran) it's"
FILE = "10.00\u202fAM `touch ran`;.txt"  # macOS uses that space in the names of screenshots.
SHARED = f"{GROUP}/{FILE}"


def paste(person: Person, output: str, after: str = ": ", **filled_in: object) -> str:
    """Parse with bash the last suggested command that follows `after` in the output, and run it. It must succeed."""
    lines = re.findall(rf"{re.escape(after)}(trimaran .*)$", output, re.MULTILINE)
    assert lines, f"no command after {after!r} in:\n{output}"
    line = lines[-1]
    for placeholder, word in filled_in.items():
        line = line.replace(placeholder, shlex.quote(str(word)))
    script = f'trimaran() {{ printf "%s\\0" "$@"; }}; {line}'
    words = subprocess.check_output(["bash", "-c", script], cwd=person.home.parent, text=True).split("\0")
    assert not (person.home.parent / "ran").exists()
    return output_of(person, *words[:-1])


def output_of(person: Person, *words: str, exit_code: int = 0) -> str:
    done = person.run(*words)
    assert done.returncode == exit_code, f"{words}\n{done.stderr}"
    return done.stdout + done.stderr


@pytest.mark.slow
def test_hints_for_common_errors(ana: Person, person: Callable[[str], Person], tmp_path: Path) -> None:
    (source := tmp_path / FILE).write_text("one")
    paste(ana, output_of(ana, "group", "list"), GROUP="family")
    output_of(ana, "group", "create", "--", GROUP)
    paste(ana, output_of(ana, "ls", "--", GROUP), PATH=source)
    paste(ana, output_of(ana, "invite", "create", "--", GROUP), "To revoke it: ")
    invited = output_of(ana, "invite", "create", "--", GROUP)

    ben = person("ben")
    (link,) = re.findall(r"trimaran-join:\S+", invited)
    joined = output_of(ben, "join", link, "--name", "ben")
    assert FILE[-4:] in paste(ben, output_of(ben, "get", "--", f"{GROUP}/typo", exit_code=3))
    paste(ana, output_of(ben, "link", "create", "--", SHARED, exit_code=4))  # The owner allows public links.
    paste(ben, output_of(ben, "link", "create", "--", SHARED, exit_code=3))  # Ben downloads the file.
    paste(ben, joined, "To get one: ")
    paste(ben, output_of(ben, "link", "create", "--", SHARED), "To revoke it: ")
    assert ben.answer("link", "list") == []

    source.write_text("two")
    output_of(ana, "share", str(source), f"--group={GROUP}", "--replace")
    wait_until(lambda: "new version" in output_of(ben, "transfer", "list"), 60, "the new version")
    paste(ben, output_of(ben, "transfer", "list"), "To get it: ")
    assert (ben.home.parent / FILE).read_text() == "two"
    paste(ben, output_of(ben, "transfer", "cancel", "--", SHARED, exit_code=5))
    paste(ben, output_of(ben, "transfer", "pause", "--", SHARED, exit_code=3))
    paste(ben, output_of(ben, "link", "revoke", "typo", exit_code=3))
    paste(ben, output_of(ben, "sync", "remove", "family", exit_code=3))

    output_of(ana, "invite", "create", "--", GROUP)
    paste(ana, output_of(ana, "member", "remove", "--", GROUP, "ben"), "a new one: ")
    paste(ben, output_of(ben, "ls", "--", GROUP, exit_code=4))  # Ben asks to join.
    paste(ana, output_of(ana, "status"), "To accept: ")
    paste(ben, output_of(ben, "member", "remove", "--", GROUP, "ben", exit_code=2))
    assert [member["user"] for member in ana.answer("member", "list", "family")["members"]] == ["ana"]
    paste(ana, output_of(ana, "member", "remove", "family", "typo", exit_code=3), GROUP="family")
    paste(ana, output_of(ana, "member", "accept", "family", "typo", exit_code=3), GROUP="family")


@pytest.mark.slow
def test_hints_for_a_new_stopped_or_logged_out_home(person: Callable[[str], Person]) -> None:
    cho = person("cho")
    cho.variables = {
        "LOGNAME": "cho",
        "TRIMARAN_BASE_PORT": str(free_base_port(1)),
        "TRIMARAN_LISTEN": "127.0.0.1:0",
    }
    paste(cho, output_of(cho, "group", "list", exit_code=2))
    output_of(cho, "stop")
    paste(cho, output_of(cho, "status"), "Start it: ")
    output_of(cho, "stop")
    paste(cho, output_of(cho, "group", "list", exit_code=6))
    output_of(cho, "logout")
    paste(cho, output_of(cho, "group", "list", exit_code=4), USER="cho")
    assert cho.answer("status").items() >= {"user": "cho", "signed_in": True}.items()


def test_hint_repeats_the_home_option(person: Callable[[str], Person], tmp_path: Path) -> None:
    dan = person("dan")
    assert "--home" not in output_of(dan, "group", "list", exit_code=2)
    output = output_of(dan, "group", "list", "--home", str(tmp_path / "second home"), exit_code=2)
    assert output.endswith(f'For this home, add to each command: --home "{tmp_path}/second home"\n')


@pytest.mark.slow
def test_mistyped_and_misplaced_names_get_the_right_advice(ana: Person, tmp_path: Path) -> None:
    (source := tmp_path / "Holiday.mkv").write_text("film")
    output_of(ana, "group", "create", "crew")
    output_of(ana, "share", str(source), "--group", "crew")
    groups = ana.answer("group", "list")
    photos = write(tmp_path / "photos", a="1")
    for line, exit_code, advice in (
        (f"share {source} --group crwe", 3, "Did you mean crew?"),
        (f"share {source} --group office", 3, "Your groups are: "),
        (f"share {source} crew", 3, "--group crew"),
        ("get crwe/Holiday.mkv", 4, "Did you mean crew?"),
        ("get crew/holliday.mkv", 3, "Did you mean crew/Holiday.mkv?"),
        ("get crew/Holiday.mkv films", 2, "--output films"),
        ("log crew/holiday.mkv", 3, "Did you mean crew/Holiday.mkv?"),
        ("cat crew/holiday.mkv@1", 3, "Did you mean crew/Holiday.mkv?"),
        ("ls Crew", 4, "Did you mean crew?"),
        ("member accept ben crew", 4, "Name the group first."),
        ("member role crew anna admin", 3, "Did you mean ana?"),
        ("sync add films crew", 4, "Name the group first."),
        ("sync add crew/holiday.mkv films", 3, "Did you mean crew/Holiday.mkv?"),
        ("sync add crew/Holliday.mkv films", 0, "Did you mean crew/Holiday.mkv?"),
        (f"sync add crew/Holidays {photos}", 0, "Did you mean crew/Holiday.mkv?"),
        ("group join crwe", 3, "Did you mean crew?"),
        ("group accept crew ben", 2, 'Did you mean "member accept"?'),
        ("join crew", 2, "group join"),
    ):
        assert advice in output_of(ana, *line.split(), exit_code=exit_code), line
    assert ana.answer("group", "list") == groups


@pytest.mark.slow
def test_a_hint_after_success_repeats_the_home_option(ana: Person, person: Callable[[str], Person]) -> None:
    assert f"add to each command: --home {ana.home}" in output_of(
        person("dan"), "replica", "list", "--home", str(ana.home)
    )


@pytest.mark.slow
def test_a_new_member_is_led_to_the_folder_that_the_group_edits(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    output_of(ana, "group", "create", "studio")
    output_of(ana, "sync", "add", "studio/site", str(write(tmp_path / "site", index="1")))
    (link,) = re.findall(r"trimaran-join:\S+", output_of(ana, "invite", "create", "studio"))
    joined = output_of(person("eve"), "join", link, "--name", "eve")
    assert "To work in a folder together: trimaran sync add studio/site" in joined
    assert "trimaran get" not in joined and "?" not in joined

    # At a terminal, `join` asks. It leaves out a folder whose directory has the user's own files.
    output_of(ana, "sync", "add", "studio/diary", str(write(tmp_path / "diary", monday="1")))
    fay, fays = person("fay"), tmp_path / "fay.user/Trimaran/studio"
    fay.variables["HOME"] = str(tmp_path / "fay.user")
    write(fays / "diary", private="private")
    invite = ana.answer("invite", "create", "studio")["link"]
    command = shlex.join([sys.executable, "-m", "trimaran", "join", invite, "--name", "fay"])
    shown = run_as_job(command, fay.environment, fay.home.parent, typed="y\n")
    assert f"Sync site (1 B) to {fays}?" in shown
    assert shown.count("The history on this device grows") == 1
    wait_until((fays / "site/index").exists, 60, "the synced folder")
    assert [(folder["name"], folder["mode"]) for folder in fay.answer("sync", "list")] == [
        ("site", "two-way")
    ]

    # A share that was deleted on purpose is no problem that `status` should keep naming.
    output_of(ana, "sync", "remove", "studio/site")
    output_of(ana, "rm", "studio/site", "--yes")
    wait_until(lambda: "was deleted" in output_of(ana, "transfer", "list"), 60, "the deletion")
    assert "was deleted" not in output_of(ana, "status")


@pytest.mark.parametrize("command", ["remove", "accept"])
def test_a_user_without_a_group_is_answered_with_the_whole_command(ana: Person, command: str) -> None:
    assert f"trimaran member {command} GROUP gus" in output_of(ana, "member", command, "gus", exit_code=2)


def test_a_mistyped_folder_says_that_it_waits_and_how_to_undo_that(ana: Person, tmp_path: Path) -> None:
    output_of(ana, "group", "create", "agency")
    output_of(ana, "sync", "add", "agency/campaign", str(write(tmp_path / "campaign", brief="1")))
    output = output_of(ana, "sync", "add", "agency/campain", str(tmp_path / "mistyped"))
    assert "waits" in output
    paste(ana, output, after="To undo this: ")
    assert "campain" not in output_of(ana, "sync", "list")


def test_register_says_that_the_invite_option_takes_no_file(
    person: Callable[[str], Person], tmp_path: Path
) -> None:
    (file := tmp_path / "account.invite").write_text("secret")
    assert "not the name of a file" in output_of(
        person("dan"), "register", "dan", "--invite", str(file), exit_code=2
    )
