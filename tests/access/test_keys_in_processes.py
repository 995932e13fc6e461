"""Access keys through the CLI, with a real tracker and real peers on fresh devices."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import trimaran
from cluster.api.invite_links import parse_access_key
from testkit.cli_users import Person
from testkit.files import paths_below
from testkit.network.ports import free_base_port
from testkit.processes import wait_until
from trimaran.errors import Exit, UsageError
from trimaran.home import lock_holder

pytestmark = pytest.mark.slow


@pytest.fixture
def ana(tmp_path: Path) -> Iterator[Person]:
    """Ana runs the tracker, and shares `model` with the group crew."""
    ana = Person(tmp_path / "ana")
    (tmp_path / "model").write_bytes(os.urandom(2_000_000))

    try:
        ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)), "--listen", "127.0.0.1:0")
        with trimaran.connect(ana.home) as client:
            client.share(tmp_path / "model", "crew")
        yield ana
    finally:
        ana.run("stop")


@pytest.mark.parametrize("variable", ["TRIMARAN_KEY", "TRIMARAN_KEY_FILE"])
def test_an_empty_key_is_rejected(variable: str, tmp_path: Path) -> None:
    job = Person(tmp_path / "job", variables={variable: ""})
    assert job.rejection("stop") == (Exit.USAGE, f"{variable} is set, but empty. Nothing was done.")
    assert job.rejection("start", "--name", "job")[0] == Exit.USAGE
    with pytest.raises(UsageError, match="empty"):
        trimaran.connect(job.home, key="")


def test_a_key_works_on_fresh_devices_until_it_is_revoked(ana: Person, tmp_path: Path) -> None:
    key, model = ana.answer("key", "create", "crew", "--name", "ci")["key"], tmp_path / "model"
    job, pod = (Person(tmp_path / name, variables={"TRIMARAN_KEY": key}) for name in ("job", "pod"))
    synced = tmp_path / "followed/model"
    with ExitStack() as stack:
        owner = stack.enter_context(trimaran.connect(ana.home))
        stack.callback(job.run, "stop")
        # Two concurrent commands in one empty home.
        with ThreadPoolExecutor(2) as jobs:
            list(jobs.map(lambda to: job.answer("get", "crew/model@1", "--output", to), ("one", "two")))
        assert {(tmp_path / to / "model").read_bytes() for to in ("one", "two")} == {model.read_bytes()}
        read_only = "This access key may only read in crew. Nothing was shared."
        assert job.rejection("share", str(model), "--group", "crew") == (Exit.DENIED, read_only)
        assert Person(ana.home, variables=job.variables).rejection("ls", "crew")[0] == Exit.CONFLICT
        assert job.run("login", "ana", "--password-stdin", stdin="any password\n").returncode == Exit.CONFLICT

        # Revoking the key aborts a transfer that would take half an hour, and stops a syncing daemon.
        job.answer("sync", "add", "crew", str(synced.parent))
        wait_until(synced.exists, 60, "the synced file")
        status = job.answer("status")
        label, revision = f"key:ci/{status['device']}", status["user"].removeprefix("key:ci:")
        wait_until(lambda: label in ana.run("ls", "--peers", "crew/model").stdout, 60, "its name in `info`")
        shown = job.run("status").stdout
        assert "trimaran replica list" not in shown
        assert "key:ci" in shown and revision not in shown
        for act in ("key revoke crew ci", "passwd", "group leave crew", "group delete crew"):
            code, message = ana.rejection(*act.split())
            assert code == Exit.USAGE
            assert "ci of crew (" in message
        job.answer("config", "limit_upload", "1k")
        owner.limits(up_bytes_per_second=1024)
        slow = pod.start("get", "crew/model@1", "--output", str(tmp_path / "three"))
        stack.callback(slow.stop)
        wait_until((pod.home / "config.toml").exists, 60, "its sign-in", [slow])
        with trimaran.connect(pod.home) as pod_client:
            wait_until(
                lambda: any(row.peers for row in pod_client.transfers.list()), 60, "the transfer", [slow]
            )
        wait_until(
            lambda: [key.running for key in owner.keys.list("crew") if key.name == "ci"] == [2],
            60,
            "its lease",
        )
        assert "2 devices" in ana.run("key", "revoke", "crew", "ci", "--yes").stderr
        wait_until(lambda: not slow.is_alive and lock_holder(job.home) is None, 60, "the end of both peers")
        assert slow.exit_code == Exit.DENIED, slow.output()
        ended = "This access key was revoked or has expired."
        assert pod.rejection("ls", "crew") == (Exit.DENIED, ended)
        assert "TRIMARAN_KEY" in Person(job.home).run("status").stdout

        # With a new key, the sync resumes. A program publishes the next version with the same key.
        owner.limits(up_bytes_per_second=0)
        (secret := tmp_path / "secret").write_text(f"{owner.keys.create('crew', 'ci', write=True).key}\n")
        rotated = Person(job.home, variables={"TRIMARAN_KEY_FILE": str(secret)})
        assert [folder["group"] for folder in rotated.answer("sync", "list")] == ["crew"]
        program = stack.enter_context(trimaran.connect(pod.home, key=secret.read_text()))
        stack.callback(program.stop)
        (tmp_path / "next").write_bytes(b"the next version")
        assert program.share(tmp_path / "next", "crew", name="model", replace=True).version == 2
        assert program.status().groups == ["crew"]
        wait_until(lambda: synced.read_bytes() == b"the next version", 60, "the next version")
        for command in ("ls crew", "log crew/model", "group log crew", "cluster status"):
            result = ana.run(*command.split())
            assert result.returncode == 0 and not re.search(r"\d{9}|REVISION", result.stdout), result.stdout
    assert not [
        log for log in paths_below(tmp_path, "*.log") if key.split("/")[-2] in log.read_text(errors="replace")
    ]


# CI covers these actions in the access matrix.
@pytest.mark.long
def test_a_server_survives_routine_maintenance_but_not_a_reported_theft(ana: Person, tmp_path: Path) -> None:
    laptop = Person(tmp_path / "laptop", variables={"TRIMARAN_MACHINE": "old-laptop"})
    with ExitStack() as stack:
        stack.callback(laptop.run, "stop")
        laptop.answer("join", ana.answer("invite", "create", "--device")["link"])
        key = laptop.answer("key", "create", "crew", "--name", "fleet")["key"]
        server = Person(tmp_path / "server", variables={"TRIMARAN_KEY": key})
        stack.callback(server.run, "stop")
        server.answer("ls", "crew")
        server.answer("stop")
        secret = parse_access_key(key).secret.encode()
        assert not [
            file for file in paths_below(server.home) if file.is_file() and secret in file.read_bytes()
        ]

        ana.answer("device", "remove", "old-laptop")
        for _ in range(2):
            ana.answer("cluster", "rotate-ca")
        (server.home / "peer.pem").unlink()  # The server was offline until its peer certificate expired.
        server.answer("get", "crew/model", "--output", "copy")

        ana.answer("cluster", "rotate-ca", "--stolen")
        assert server.rejection("ls", "crew") == (Exit.DENIED, "This access key was revoked or has expired.")
