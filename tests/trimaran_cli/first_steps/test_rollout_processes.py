"""`follow --exec` and `rollout`, with a follower that has an access key, and is killed."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.people import Person
from testkit.processes import wait_until
from trimaran.home import lock_holder

# It notes what it finds at its start and at its end. Between them it waits for a file with the number of its version.
COMMAND = """cd {folder}; echo $PPID > supervisor
echo "begin $TRIMARAN_EVENT_VERSION$TRIMARAN_KEY" >> log
until [ -e go-$TRIMARAN_EVENT_VERSION ]; do sleep 0.02; done
echo "end $(cat "$TRIMARAN_EVENT_PATH")" >> log
cat go-$TRIMARAN_EVENT_VERSION; test ! -s go-$TRIMARAN_EVENT_VERSION || exit 3"""


@pytest.mark.slow
def test_no_kill_loses_a_run(ana: Person, person: Callable[[str], Person], tmp_path: Path) -> None:
    model, log, server = tmp_path / "model", tmp_path / "log", person("server")
    log.touch()

    def share(text: str) -> None:
        model.write_text(text)
        ana.answer("share", str(model), "--group", "fleet", "--replace")

    def logs(*lines: str) -> None:
        wait_until(lambda: log.read_text().splitlines()[-len(lines) :] == list(lines), 60, f"{lines}")

    def kill_peer() -> None:
        os.kill(server.answer("status")["pid"], signal.SIGKILL)
        wait_until(lambda: lock_holder(server.home) is None, 30, "the end of the peer")

    share("one")
    server.variables = {
        "TRIMARAN_KEY": ana.answer("key", "create", "fleet", "--name", "servers")["key"],
        "TRIMARAN_EXEC": f"touch {tmp_path}/from-the-environment",
    }
    assert ana.refusal("rollout", "fleet/model", "--wait")[0] == 3
    follow = "sync", "add", "fleet", str(tmp_path / "fleet")
    assert server.answer(*follow)["command"] == ""
    server.answer(*follow, "--exec", COMMAND.format(folder=tmp_path))
    try:
        # The command outlasts the peer. The next peer waits for it, and takes its success.
        logs("begin 1")
        kill_peer()
        share("two")
        server.answer("start")
        wait_until(lambda: server.answer("sync", "list")[0]["coming"] == 1, 60, "news of version 2")
        assert ana.refusal("rollout", "fleet/model@1", "--wait", "--timeout", "1s")[0] == 7
        (tmp_path / "go-1").touch()
        logs("begin 1", "end one", "begin 2")

        # Both are killed. Version 2 gets its run, although the group has a newer one by then.
        kill_peer()
        os.killpg(int((tmp_path / "supervisor").read_text()), signal.SIGKILL)
        share("three")
        (tmp_path / "go-2").touch()
        (tmp_path / "go-3").write_text("no such table\n")
        server.answer("start")
        failed = ana.run("rollout", "fleet/model", "--wait", "--timeout", "60s")
    finally:
        for number in (1, 2, 3):
            (tmp_path / f"go-{number}").touch()
    assert log.read_text().splitlines()[2:7] == ["begin 2", "begin 2", "end two", "begin 3", "end three"]
    why = "the command failed with exit code 3: no such table"
    assert (failed.returncode, why in failed.stderr) == (5, True), failed.stderr
    assert why in server.run("status").stdout
    assert why in server.run("rollout", "fleet/model").stdout

    (tmp_path / "go-4").touch()
    share("four")
    assert ana.answer("rollout", "fleet/model", "--wait", "--timeout", "60s")["done"] == 1
    server.answer("stop")
    wait_until(lambda: ana.answer("rollout", "fleet/model")["off"] == 1, 60, "the end of its lease")
    assert ana.answer("rollout", "fleet/model")["done"] == 0
