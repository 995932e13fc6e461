"""The guide's way to a new team, after the device with the only tracker is lost."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from testkit.cli_users import Person
from testkit.files import write
from testkit.hosts.guides import commands
from testkit.network.ports import own_tracker_port
from testkit.processes import kill_daemon, wait_until


def follow_guide(person: Person, block: int, invite: str = "") -> str:
    """Run a block of the guide as a user who confirms each question, and return the output."""
    output = ""
    for line in commands("backup", "Start again with the folders on disk", block).splitlines():
        line = line.replace("~/.local/share/trimaran", str(person.home))
        program, *words = shlex.split(line.replace("~/Campaign", str(folder_of(person))))
        if program == "mv":
            Path(words[0]).rename(words[1])
            continue
        answers = {"join": [invite, "--name", person.home.name], "sync": ["--yes"]}
        result = person.run(*words, *answers.get(words[0], []))
        assert result.returncode == 0, f"{line}: {result.stderr}"
        output += result.stdout
    return output


def folder_of(person: Person) -> Path:
    return person.home.with_suffix(".campaign")


def contents(person: Person) -> set[str]:
    return {path.read_text() for path in folder_of(person).glob("*.txt")}


def test_the_others_start_again_with_their_folders(tmp_path: Path) -> None:
    ana, ben, cho = (
        Person(tmp_path / name, variables={"TRIMARAN_MACHINE": name}) for name in ("ana", "ben", "cho")
    )
    for person in (ana, ben, cho):
        person.variables |= own_tracker_port()
    ana.answer("start", "--name", "ana")
    ana.answer("group", "create", "crew")
    write(folder_of(ana), {"brief.txt": "brief", "plan.txt": "plan"})
    ana.answer("sync", "add", "crew/campaign", str(folder_of(ana)), "--yes")
    for person in (ben, cho):
        person.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", person.home.name)
        person.answer("sync", "add", "crew/campaign", str(folder_of(person)), "--yes")
    wait_until(lambda: contents(ben) == contents(cho) == {"brief", "plan"}, 120, "all have the folder")
    wait_until(
        lambda: "members and versions are only on the device" in " ".join(ben.run("status").stdout.split()),
        120,
        "the status says what the only tracker takes with it",
    )

    kill_daemon(ana.home)
    wait_until(lambda: ben.answer("status")["groups"] is None, 120, "the tracker is gone")
    write(folder_of(ben), {"plan.txt": "Ben's plan"})
    write(folder_of(cho), {"plan.txt": "Cho's plan", "notes.txt": "notes"})

    for person in (ben, cho):
        follow_guide(person, 0)
    [invite] = re.findall(r"trimaran-join:\S+", follow_guide(ben, 1))
    follow_guide(cho, 2, invite)
    everything = {"brief", "Ben's plan", "Cho's plan", "notes"}
    wait_until(lambda: contents(ben) == contents(cho) == everything, 120, "both have every edit")
