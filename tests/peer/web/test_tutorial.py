"""The tutorial works as it is printed."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from testkit.browser import Browser
from testkit.browser_steps import create_invite, join_and_sync, share_folder, start_team
from testkit.cli_users import ROOT, Person
from testkit.files import arrives
from testkit.network.ports import own_tracker_port

pytestmark = pytest.mark.slow


def run_block(person: Person, block: str) -> str:
    """Run the lines of a code block, which must succeed, and return the output of Trimaran's commands."""
    output = ""
    for line in block.splitlines():
        program, *arguments = shlex.split(line)
        if program == "trimaran":
            done = person.run(*arguments)
            assert done.returncode == 0, f"{line}\n{done.stderr}"
            output += done.stdout
        else:
            subprocess.run(["bash", "-c", line], env=person.environment, check=True)
    return output


def address_in(output: str) -> str:
    (address,) = re.findall(r"^Web UI: (\S+)", output, re.MULTILINE)
    return str(address)


async def test_two_users_sync_a_folder_and_undo_a_change(browser: Browser, tmp_path: Path) -> None:
    tutorial = (ROOT / "docs/tutorial.md").read_text(encoding="utf-8")
    start, join, edit, undo = re.findall(r"```sh\n(.*?)```", tutorial, re.DOTALL)
    anas_files, bens_files = tmp_path / "ana.user", tmp_path / "ben.user"
    # Without a screen, `trimaran ui` only prints its address.
    variables = {"XDG_CONFIG_HOME": "", "DISPLAY": "", "WAYLAND_DISPLAY": ""}
    ana = Person(tmp_path / "ana", variables=variables | {"HOME": str(anas_files)})
    ben = Person(tmp_path / "ben", variables=variables | {"HOME": str(bens_files)})
    ana.variables |= own_tracker_port()
    anas_files.mkdir()
    anas_brief, bens_brief = (
        anas_files / "Campaign/brief.txt",
        bens_files / "Trimaran/crew/Campaign/brief.txt",
    )

    try:
        anas = await browser.open(address_in(run_block(ana, start)))
        await start_team(anas, "Ana", "crew")
        await share_folder(anas, anas_brief.parent)
        invite = await create_invite(anas)

        await join_and_sync(await browser.open(address_in(run_block(ben, join))), "Ben", invite)
        await arrives(bens_brief, "Launch in May\n")
        run_block(ben, edit)
        await arrives(anas_brief, "Launch in June\n")

        assert "Ben" in run_block(ana, undo)
        for brief in (anas_brief, bens_brief):
            await arrives(brief, "Launch in May\n")
    finally:
        for person in (ana, ben):
            person.run("stop")
