"""`trimaran send` and `trimaran get LINK`: files for people without an account, on hosts without trackers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import orjson
import pytest

from testkit.network_namespaces import LOOPBACK, Host, Unavailable, limited
from testkit.processes import Process, wait_until

GETTERS = 8


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[Host]]:
    """Hosts with one network namespace each; where those cannot be made, this machine."""
    with suppress(Unavailable), limited([0] * (GETTERS + 1)) as (made, _):
        yield made
        return
    yield [LOOPBACK] * (GETTERS + 1)


def start(host: Host, home: Path, *words: str) -> Process:
    command = [sys.executable, "-m", "trimaran", *words, "--home", str(home), "--json"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    return Process(command, home.with_suffix(".log"), environment=environment, prefix=host.prefix)


def answer(process: Process) -> dict[str, object]:
    documents = [line for line in process.output().splitlines() if line.startswith("{")]
    return orjson.loads(documents[0]) if documents else {}  # type: ignore[no-any-return]


def test_eight_people_get_a_folder_whose_sender_leaves_after_the_first_copy(
    hosts: list[Host], tmp_path: Path
) -> None:
    folder = tmp_path / "Für 100% Elise"
    (folder / "sub").mkdir(parents=True)
    (folder / "ü").write_bytes(b"small")
    (folder / "sub/film.mkv").write_bytes(os.urandom(3 << 20))
    sender = start(hosts[0], tmp_path / "ana", "send", str(folder))
    getters: list[Process] = []
    try:
        wait_until(lambda: "link" in answer(sender), 60, "the link", [sender])
        link = str(answer(sender)["link"])
        for number, host in enumerate(hosts[1:]):
            # All but the last are still at the beginning when the sender leaves.
            limit = ["--down", "400K"] if number < GETTERS - 1 else []
            words = ["get", link, "-o", str(tmp_path / f"copy{number}"), *limit]
            getters.append(start(host, tmp_path / f"getter{number}", *words))
            if number == GETTERS - 2:
                wait_until(
                    lambda: sender.output().count("downloads it") == GETTERS - 1,
                    60,
                    "all",
                    [sender, *getters],
                )
        wait_until(lambda: "has all of it" in sender.output(), 60, "the first copy", [sender])
        assert sender.stop(20, signal.SIGINT) == 0
        wait_until(lambda: not any(each.is_alive for each in getters), 90, "all copies")
    finally:
        for process in (sender, *getters):
            process.kill()
    for number, getter in enumerate(getters):
        assert getter.exit_code == 0, getter.output()
        copy = tmp_path / f"copy{number}" / folder.name
        assert subprocess.run(["diff", "-r", folder, copy], check=False).returncode == 0
