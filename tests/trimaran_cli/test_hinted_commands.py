"""Every suggested command is built with `command_line`, is accepted by the parser, and survives shell quoting."""

from __future__ import annotations

import ast
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from trimaran.hints import command_line, shell_line
from trimaran_cli.cli.arguments import command_first
from trimaran_cli.cli.command_tree import COMMANDS, build_app
from trimaran_cli.menu.choices import SIGNED_IN_MENU, SIGNED_OUT_MENU, all_choices
from trimaran_cli.menu.questions import Questions

ROOT = Path(__file__).parents[2]
NAMES_A_COMMAND = re.compile(
    rf"trimaran ({'|'.join(entry.split()[0] for group in COMMANDS.values() for entry in group)})\b"
)
NOT_HINTS = {"trimaran_cli/cli/command_tree.py", "trimaran_cli/demo/narrator.py", "cluster/node/config.py"}
DANGEROUS = st.text(st.sampled_from(list("'\"\\$`(){}[]*?~=%#!&|;<> -a\n\x1b\u202fü")), max_size=12)


def modules() -> Iterator[tuple[str, ast.Module]]:
    for package in ("state_machine", "cluster", "peer", "trimaran", "trimaran_cli"):
        for path in (ROOT / package).rglob("*.py"):
            if "command_line" in (text := path.read_text()) or NAMES_A_COMMAND.search(text):
                yield str(path.relative_to(ROOT)), ast.parse(text)


def is_hinted(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and getattr(node.func, "id", "") == "command_line"


def test_no_message_has_a_command_as_text() -> None:
    found = []
    for path, module in modules():
        nodes = list(ast.walk(module))
        help_texts = {
            node.value for node in nodes if isinstance(node, ast.Expr) or getattr(node, "arg", "") == "help"
        }
        found += [
            f"{path}:{node.lineno}"
            for node in nodes
            if isinstance(node, ast.Constant) and node not in help_texts and path not in NOT_HINTS
            if isinstance(node.value, str) and NAMES_A_COMMAND.search(node.value)
        ]
    assert found == []


def test_no_punctuation_is_pasted_with_a_command() -> None:
    assert [
        f"{path}:{node.lineno}"
        for path, module in modules()
        for node in ast.walk(module)
        if isinstance(node, ast.JoinedStr)
        for part, after in zip(node.values, node.values[1:], strict=False)
        if isinstance(part, ast.FormattedValue) and is_hinted(part.value)
        if not (isinstance(after, ast.Constant) and str(after.value).startswith(("`", "  ", " > ", "\n")))
    ] == []


def parsed(line: str) -> dict[str, object]:
    words = command_first(shlex.split(line)[1:])
    return dict(build_app().parse_args(words, exit_on_error=False, print_error=False)[1].arguments)


def test_the_parser_takes_every_hinted_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def value(node: ast.expr) -> object:
        if isinstance(node, ast.Attribute) and node.attr == "role":
            return "member"
        if isinstance(node, ast.Name) and node.id == "choice":  # The answer to a guard's question.
            return "ignore"
        return node.value if isinstance(node, ast.Constant) else "x"

    monkeypatch.setenv("TRIMARAN_HOME", str(tmp_path))
    calls = [node for _, module in modules() for node in ast.walk(module) if is_hinted(node)]
    assert len(calls) > 100
    lines = set()
    for call in calls:
        assert isinstance(call, ast.Call)
        options = {keyword.arg: value(keyword.value) for keyword in call.keywords if keyword.arg}
        if len(options) < len(call.keywords):  # `**{type: True}` selects the type of an invite.
            options["device"] = True
        # These are flags, even if their value is computed.
        for flag in options.keys() & {"stolen", "tracker", "wait"}:
            options[flag] = True
        if "expect" in options:  # This is a number.
            options["expect"] = 2
        lines.add(command_line(ast.literal_eval(call.args[0]), *map(value, call.args[1:]), **options))
    for line in lines:
        parsed(line)


@pytest.mark.parametrize("name", ["-x", "--", "--help", "--replace", "--home=/tmp", "-"])
def test_a_name_never_becomes_an_option(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRIMARAN_HOME", str(tmp_path))
    arguments = parsed(command_line("share", name, group=name))
    assert (arguments["paths"], arguments["group"], "replace" in arguments) == ((Path(name),), name, False)
    arguments = parsed(command_line("member accept", "crew", name))
    assert (arguments["group"], arguments["users"]) == ("crew", (name,))


@pytest.mark.parametrize("shell", ["sh", "bash", "zsh", "fish"])
@settings(max_examples=15)
@given(words=st.lists(DANGEROUS | st.text(st.characters(min_codepoint=1, codec="utf-8")), max_size=30))
@example(words=["a\\'; echo ran;'", "crew$(echo ran)", "=ls", "~", "", "10.00\u202fAM", "caf\udce9"])
def test_a_shell_passes_each_word_on_unchanged(shell: str, words: list[str]) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    if shell in ("sh", "fish"):  # These shells do not support $'...'.
        words = [word for word in words if word.isprintable()]
    line = shell_line("env", "printf", r"%s\0", "first", *words)
    assert line.isprintable()
    done = subprocess.run(
        [shell, "-c", line], capture_output=True, check=True, env=os.environ | {"LC_ALL": "C.UTF-8"}
    )
    assert os.fsdecode(done.stdout).split("\0") == ["first", *words, ""]


# The quoted strings of PowerShell (Language Specification 3.0, 2.3.5.2), without escapes and expansions.
POWERSHELL_STRING = re.compile(r"""'[^'\u2018-\u201b]*'|"[^"\u201c-\u201e$`]*\"""")


@given(DANGEROUS | st.text(st.sampled_from("'\"\u2019\u201d;$\\a-")))
def test_powershell_reads_no_word_as_code(word: str) -> None:
    outside_strings = POWERSHELL_STRING.sub("", shell_line(word).replace("$'\\x", "'\\x"))
    assert re.fullmatch(r"[\w@%+=:,./\\-]*", outside_strings)
    assert not any(re.match(r".-+\w", part) for part in POWERSHELL_STRING.findall(shell_line(word))[1:])


def test_the_menu_offers_every_core_step_as_a_valid_command() -> None:
    answers = Mock(spec=Questions)
    for question in (
        "text",
        "path",
        "choose_own_group",
        "choose_group_explicitly",
        "choose_other_group",
        "group_to_share_with",
        "choose_share",
        "choose_member",
        "choose_transfer",
        "choose_synced_folder",
        "choose_version",
    ):
        getattr(answers, question).return_value = "x"
    answers.choose_shares.return_value = ["x"]
    answers.choose_role.return_value = "admin"
    answers.choose_join_request.return_value = Mock(user="x", role="member")
    choices = all_choices(SIGNED_IN_MENU + SIGNED_OUT_MENU)
    lines = [shell_line("trimaran", *choice(answers)) for choice in choices]
    for line in lines:
        parsed(line)
    core = (
        *("register", "login", "logout", "group list", "group create", "group join", "group leave"),
        *("member list", "member accept", "share", "ls", "get", "transfer list", "unshare", "rm"),
        *("sync add", "sync list", "sync remove", "log", "restore"),
    )
    assert [step for step in core if not any(line.startswith(f"trimaran {step}") for line in lines)] == []
