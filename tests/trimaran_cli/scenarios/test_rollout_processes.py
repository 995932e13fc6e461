"""`sync add --exec` and `rollout`, on a device that uses an access key and is killed repeatedly."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.cli_users import Person
from testkit.processes import wait_until
from trimaran.home import lock_holder

# The hook logs its start and its end. In between, it waits for a file named after its version.
COMMAND = """cd {folder}; echo $PPID > supervisor
echo "begin $TRIMARAN_EVENT_VERSION$TRIMARAN_KEY" >> log
until [ -e go-$TRIMARAN_EVENT_VERSION ]; do sleep 0.02; done
echo "end $(cat "$TRIMARAN_EVENT_PATH")" >> log
cat go-$TRIMARAN_EVENT_VERSION; test ! -s go-$TRIMARAN_EVENT_VERSION || exit 3"""


@pytest.mark.slow
def test_hook_runs_for_every_version_despite_kills(
    ana: Person, person: Callable[[str], Person], tmp_path: Path
) -> None:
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
    assert ana.rejection("rollout", "fleet/model", "--wait")[0] == 3
    sync_add = "sync", "add", "fleet", str(tmp_path / "fleet")
    assert server.answer(*sync_add)["command"] == ""
    server.answer(*sync_add, "--exec", COMMAND.format(folder=tmp_path))
    try:
        # The hook outlives the daemon. The next daemon waits for it, and accepts its result.
        logs("begin 1")
        kill_peer()
        share("two")
        server.answer("start")
        wait_until(lambda: server.answer("sync", "list")[0]["pending"] == 1, 60, "version 2 to be pending")
        assert ana.rejection("rollout", "fleet/model@1", "--wait", "--timeout", "1s")[0] == 7
        (tmp_path / "go-1").touch()
        logs("begin 1", "end one", "begin 2")

        # Both are killed. The hook still runs for version 2, although the group has a newer version by then.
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
    why = "the command failed with exit code 3"
    assert (failed.returncode, why in failed.stderr) == (5, True), failed.stderr
    assert "no such table" not in failed.stdout + failed.stderr
    assert f"{why}: no such table" in server.run("status").stdout
    assert why in server.run("rollout", "fleet/model").stdout

    (tmp_path / "go-4").touch()
    share("four")
    assert ana.answer("rollout", "fleet/model", "--wait", "--timeout", "60s")["done"] == 1
    server.answer("stop")
    wait_until(lambda: ana.answer("rollout", "fleet/model")["offline"] == 1, 60, "the end of its lease")
    assert ana.answer("rollout", "fleet/model")["done"] == 0
