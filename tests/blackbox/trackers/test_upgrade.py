"""A cluster of an earlier build is upgraded node by node, under load: nothing is lost, and all states stay equal."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from rig import COMMAND, Person, Process, run, wait_for

from cluster.api.certificates import tracker_context
from cluster.client.idempotency import new_key
from state_machine.levels import FIRST_LEVEL, LEVEL
from testkit import earlier_build
from testkit.ports import free_base_port

pytestmark = pytest.mark.slow
*OLDER, NEWEST = earlier_build.LAST_OF_LEVEL


@pytest.fixture
def earlier(tmp_path: Path, level: int) -> dict[str, str]:
    """Return the environment in which the `trimaran` command runs the earlier build."""
    return earlier_build.unpack(tmp_path / "earlier", level) or pytest.skip(earlier_build.MISSING)


@pytest.fixture
def nodes() -> Iterator[dict[str, Process]]:
    running: dict[str, Process] = {}
    with ExitStack() as stack:
        stack.callback(lambda: [node.kill() for node in running.values()])
        yield running


@pytest.mark.parametrize(
    "level",
    [NEWEST, *(pytest.param(level, marks=pytest.mark.long) for level in OLDER)],
)
def test_nodes_are_upgraded_one_by_one(
    level: int, earlier: dict[str, str], nodes: dict[str, Process], tmp_path: Path
) -> None:
    data, port = tmp_path / "cluster", free_base_port(3)
    module = "cluster.local" if level == FIRST_LEVEL else "cluster.node.local_cluster"
    prepare = f"from {module} import prepare; prepare(__import__('pathlib').Path({str(data)!r}), 3, {port}, insecure=False)"
    subprocess.run([sys.executable, "-c", prepare], env=os.environ | earlier, cwd=tmp_path, check=True)
    folders = {f"n{number}": str(data / f"n{number}") for number in (1, 2, 3)}
    urls = {f"n{number}": f"https://127.0.0.1:{port + number - 1}" for number in (1, 2, 3)}
    options = {"TRIMARAN_TRACKERS": ",".join(urls.values()), "TRIMARAN_CA": str(data / "ca.pem")}
    ana = Person(options, tmp_path / "ana", "ana")

    def start(node_id: str, environment: dict[str, str]) -> None:
        nodes[node_id] = Process(["tracker", "run", "--data-dir", folders[node_id]], environment)

    def status(node_id: str) -> dict[str, object]:
        done = run("cluster", "status", environment=options | {"TRIMARAN_TRACKERS": urls[node_id]})
        return dict(done.json) if done.code == 0 else {}

    for node_id in folders:
        start(node_id, earlier)
    wait_for(lambda: all(status(node_id).get("quorum") for node_id in folders), "the earlier build")
    wait_for(lambda: all(status(node_id).get("log_level") == level for node_id in folders), "its log level")
    ana.ok("register", "ana")

    created: list[str] = []
    is_done = threading.Event()

    def write() -> None:
        while not is_done.is_set():
            name = f"group-{len(created)}"
            subprocess.run(
                [COMMAND, "group", "create", name],
                env=ana.environment,
                check=True,
                capture_output=True,
                timeout=60,
            )
            created.append(name)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for node_id in folders:
            before = len(created)
            assert nodes[node_id].stop() == 0
            start(node_id, {})
            wait_for(lambda: status(node_id).get("quorum"), f"{node_id} after its upgrade")  # noqa: B023
            if node_id != list(folders)[-1]:
                assert status(node_id)["log_level"] == level
            wait_for(lambda: len(created) > before + 1, "writes that go on")  # noqa: B023
        wait_for(
            lambda: all(status(node_id).get("log_level") == LEVEL for node_id in folders), "the new log level"
        )
    finally:
        is_done.set()
        writer.join()
    assert {group["name"] for group in ana.ok("group", "list")} == set(created)
    # A command that one build applied and another refused would leave different revisions.
    wait_for(lambda: len({status(node_id)["revision"] for node_id in folders}) == 1, "equal states")
    if level > FIRST_LEVEL:
        return  # only a build that does not know of levels runs on a newer log

    # A node that gets the earlier build back does not know that ana is disabled. The others take nothing from it.
    operator = ("--operator", folders["n1"])
    assert nodes["n3"].stop() == 0
    assert run("cluster", "users", "disable", "ana", *operator, environment=options).code == 0
    start("n3", earlier)
    wait_for(
        lambda: len({node["version"] for node in status("n1").get("nodes", [])} - {None}) == 2,
        "both versions",
    )
    session = json.loads((ana.home / "session.json").read_text())["session"]
    headers = {
        "Authorization": f"Bearer {session}",
        "Idempotency-Key": new_key(),
        "Content-Type": "application/json",
    }
    with pytest.raises(HTTPError, match=r"50[34]"):
        urlopen(
            Request(f"{urls['n3']}/v1/groups", b'{"name": "evil"}', headers),
            context=tracker_context(data / "ca.pem"),
            timeout=30,
        )
    assert "evil" not in run("cluster", "groups", "list", *operator, environment=options).out
    refused = run("cluster", "ca", "rotate", *operator, environment=options)
    assert "n3 0.1.0" in refused.error["message"]
