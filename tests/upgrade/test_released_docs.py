"""A program that follows the user docs of release 1.2 works with this checkout."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from state_machine.schema.names import is_peer_id
from testkit.files import write
from testkit.manual import documented_commands, parse_command
from testkit.network.ports import free_base_port
from testkit.processes import kill_daemon
from testkit.upgrades.releases import Installation, released_files
from testkit.upgrades.team import Member

pytestmark = pytest.mark.timeout(1200)
RELEASE = "1.2.0"
PAGES = {
    name: content.decode()
    for name, content in released_files(RELEASE, "README.md", "docs").items()
    if name.endswith(".md") and name != "docs/reference/cli.md"  # That page has only usage lines.
}
COMMANDS = [command for page in PAGES.values() for command in documented_commands(page)]

# Lines of those docs, in an order in which they work. Before a line, its files are written.
SESSION: list[tuple[str, dict[str, str | None]]] = [
    ("share dataset --group crew --exclude '*.tmp'", {"dataset/day1/a": "a", "dataset/b.tmp": "b"}),
    ("share app -g crew --exclude .env --allow-secret test/key.pem", {"app/.env": "A=1", "app/main": "1"}),
    ("ls crew", {}),
    ("get crew/dataset --include 'day1/*' -o data", {}),
    ("transfer list", {}),
    ("config limit_upload 2M", {}),
    ("share model --group crew", {"model/config.json": "1", "model/old": "old"}),
    ("share model -g crew --replace -m 'epoch 40'", {"model/config.json": "22", "model/old": None}),
    ("share model --group crew --replace", {"model/config.json": "333"}),
    ("share model --group crew --replace", {"model/config.json": "4444"}),
    ("log crew/model", {}),
    ("log crew/model/config.json", {}),
    ("ls crew/model --deleted", {}),
    ("diff crew/model@3 crew/model@4", {}),
    ("restore crew/model@3", {}),
    ("rm crew/model@2 --yes", {}),
    ("cache list", {}),
    ("mv crew/model final", {}),
    ("sync add crew/campaign ~/Campaign", {"Campaign/brief.md": "brief"}),
    ("sync list", {}),
    ("sync pause crew/campaign", {}),
    ("sync resume crew/campaign", {}),
    ("sync remove crew/campaign", {}),
    ("trash list", {}),
    ("invite create crew --uses 20 --expires 12h", {}),
    ("invite list crew", {}),
    ("member list crew", {}),
    ("key create crew --name ci --expires 90d", {}),
    ("key list crew", {}),
    ("key revoke crew ci", {}),
    ("group log crew", {}),
    ("group config crew public_links true", {}),
    ("share holiday.mkv --group crew", {"holiday.mkv": "film"}),
    ("link create crew/holiday.mkv", {}),
    ("link list", {}),
    ("status", {}),
    ("netcheck", {}),
    ("cluster status", {}),
    ("cluster config", {}),
    ("cluster user list", {}),
    ("cluster operator list", {}),
    ("cluster log", {}),
    ("stop", {}),
]


def test_every_command_of_the_docs_is_accepted() -> None:
    assert len(COMMANDS) > 200
    for command in COMMANDS:
        parse_command(command)


def fields(document: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and the type of each value in a JSON document, except null."""
    if isinstance(document, dict):
        for name, value in document.items():
            key = "PEER" if is_peer_id(name) else name
            yield f"{path}.{key}", "present"
            yield from fields(value, f"{path}.{key}")
    elif isinstance(document, list):
        for item in document:
            yield from fields(item, f"{path}[]")
    if document is not None:
        yield path, "number" if type(document) in (int, float) else type(document).__name__


def run_session(user: Member) -> list[Any]:
    user.start("--name", "ana", "--base-port", str(free_base_port(1)))
    user.answer("config", "link_listen", "127.0.0.1:0")
    results = []
    for line, files in SESSION:
        write(user.directory, files)
        results.append(user.answer(*shlex.split(line)))
    return results


def test_commands_print_the_json_that_the_release_has_printed(
    tmp_path: Path, install: Any, current: Installation
) -> None:
    assert [line for line, _ in SESSION if shlex.split(line) not in COMMANDS] == []
    users = Member(tmp_path / "then", install(RELEASE)), Member(tmp_path / "now", current)
    try:
        then, now = map(run_session, users)
    finally:
        for user in users:
            kill_daemon(user.home)
    for (line, _), old, new in zip(SESSION, then, now, strict=True):
        old_types, new_types = set(fields(old)), set(fields(new))
        # Which values are null or empty depends on timing, so types are compared only where both have a value.
        has_value = {path for path, kind in new_types if kind != "present"}
        expected = {
            (path, kind)
            for path, kind in old_types
            if (path.rpartition(".")[0] if kind == "present" else path) in has_value
        }
        assert expected <= new_types and bool(old) == bool(new), line


def test_the_examples_of_the_library_run(tmp_path: Path, current: Installation) -> None:
    examples = re.findall(r"```python\n(.*?)```", PAGES["docs/reference/python.md"], re.DOTALL)
    assert len(examples) >= 5
    ana = Member(tmp_path / "ana", current)
    try:
        ana.start("--name", "ana", "--base-port", str(free_base_port(1)))
        write(ana.directory / "model", {"weights.bin": "weights"})
        ana.python("\n".join(examples))
        assert (ana.directory / "ben/model/weights.bin").read_text() == "weights"
    finally:
        for home in (ana.home, ana.directory / "home-of-ben"):
            kill_daemon(home)
