"""Real shells complete commands, options, groups and shared files."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.network.ports import free_base_port

HOSTILE_NAME = "x$(touch ran)"
# Each script prints the completions for TYPED. zsh completes only in a terminal, so it runs in a pseudo-terminal.
OFFERS = {
    "bash": """source SCRIPT; COMP_LINE='TYPED'; COMP_POINT=${#COMP_LINE}; COMP_WORDS=($COMP_LINE)
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); $(complete -p trimaran | sed 's/.*-F \\([^ ]*\\).*/\\1/'); echo ${COMPREPLY[@]}""",
    "fish": "source SCRIPT; complete -C 'TYPED'",
    "zsh": """zmodload zsh/zpty; zpty z zsh -f; zpty -w z 'autoload compinit; compinit -u -D; source SCRIPT; echo RE""ADY'
        zpty -r z out '*READY*'; zpty -w z $'TYPED\\t\\C-aecho GO""T \\C-e EN""D'; zpty -r z out '*GOT*END*'; echo ${out##*GOT}""",
}
# What is typed, and a word of its completion. The last line completes the hostile name.
LINES = (
    ("trimaran unsh", "unshare"),
    ("trimaran member acc", "accept"),
    ("trimaran share --excl", "--exclude"),
    ("trimaran share scr", "script"),
    ("trimaran get x -g cr", "crew"),
    ("trimaran get crew/model@st", "stable"),
    ("trimaran get crew/x", "touch"),
)


@pytest.fixture(scope="module")
def ana(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Person]:
    ana = Person(tmp_path_factory.mktemp("ana") / "home", variables={"TRIMARAN_LISTEN": "0.0.0.0:0"})
    (ana.home.parent / HOSTILE_NAME).write_text("content")
    try:
        ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
        ana.answer("share", HOSTILE_NAME, "--group", "crew")
        ana.answer("share", HOSTILE_NAME, "--name", "model", "--tag", "stable")
        yield ana
    finally:
        ana.run("stop")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "has_all_lines"),
    [
        ("bash", True),
        ("fish", False),
        ("zsh", False),
        pytest.param("fish", True, marks=pytest.mark.long),
        pytest.param("zsh", True, marks=pytest.mark.long),
    ],
)
def test_a_shell_completes_commands_options_and_names(
    shell: str, has_all_lines: bool, ana: Person, tmp_path: Path
) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    (script := tmp_path / "script").write_text(installed_script(tmp_path, shell).read_text())
    environment = ana.environment | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    for line, word in LINES if has_all_lines else LINES[-1:]:
        program = OFFERS[shell].replace("SCRIPT", str(script)).replace("TYPED", line)
        offered = subprocess.run(
            [shell, "-c", program],
            capture_output=True,
            text=True,
            timeout=60,
            cwd=tmp_path,
            env=environment,
            check=False,
        )
        assert word in re.findall(r"[\w/-]+", offered.stdout), offered
    assert not (tmp_path / "ran").exists()  # The zsh script has executed the completed line.


def installed_script(folder: Path, shell: str) -> Path:
    """Install the completion script for a user whose home directory is `folder`, and return its path."""
    person = Person(folder / "home", variables={"HOME": str(folder), "XDG_DATA_HOME": str(folder / "data")})
    script = Path(person.run("--install-completion", "--shell", shell).stdout.split()[-1])
    assert script.is_relative_to(folder)
    return script
