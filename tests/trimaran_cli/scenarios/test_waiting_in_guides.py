"""The guides' examples of `sync wait` work as they are written."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from pathlib import Path

from testkit.cli_users import ROOT, Person
from testkit.files import read, write


def commands_that_wait(guide: str) -> list[list[str]]:
    """Return the commands in a guide's example of `sync wait`."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/guides" / guide).read_text(), re.DOTALL)
    (block,) = (block for block in blocks if "sync wait" in block)
    return [shlex.split(line, comments=True) for line in block.splitlines()]


def test_the_guides_examples_of_waiting_work(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
    job, anas = person("job"), write(tmp_path / "anas", earlier="earlier")
    ana.answer("group", "create", "crew")
    job.answer("join", ana.answer("invite", "create", "crew", "--no-ask")["link"], "--name", "job")
    ana.answer("sync", "add", "crew/results", str(anas))
    for program, *arguments in commands_that_wait("ci.md"):
        if program == "trimaran":
            job.answer(*arguments)
        else:
            assert read(job.home.parent / "results") == {"earlier": b"earlier"}
            write(job.home.parent / "results", new="new")
    assert read(anas) == {"earlier": b"earlier", "new": b"new"}

    ana.answer("sync", "add", "crew/campaign", str(campaign := write(tmp_path / "campaign", brief="1")))
    write(campaign, brief="second")
    ((_, *arguments),) = commands_that_wait("sync.md")
    ana.answer(*arguments)
    assert len(ana.answer("log", "crew/campaign")) == 2
