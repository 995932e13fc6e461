"""Real programs that only call `cached_path`, and the guide that describes them."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from deployment import Deployment, Device, write_files

from testkit.cli_users import ROOT, Person
from testkit.hosts.guides import commands
from testkit.network.ports import free_base_port
from testkit.processes import Process, kill_daemons_below, wait_until
from testkit.waiting import HANG_SECONDS
from trimaran.daemon.lifecycle import has_daemon
from trimaran.home import CONTROL_SOCKET, lock_holder
from trimaran.system.locks import lock_pid_file
from trimaran.version_cache import PROTECTED

GUIDE = (ROOT / "docs/guides/models.md").read_text()
LOAD = "import sys, trimaran; print((trimaran.cached_path(sys.argv[1]) / 'weights').read_text(), flush=True)"
# The other user may be unable to read the interpreter's files, so everything is imported first.
AS_NOBODY = "import os, trimaran.client, safetensors.numpy; os.setgid(65534); os.setuid(65534)\n"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="it needs root")


def load(person: Person, shared: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a script that prints a cached file. It must end, although the daemon that it has started stays."""
    command, environment = [sys.executable, "-c", LOAD, shared], person.environment | variables
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=HANG_SECONDS, check=False
    )


def start_server(device: Device, shared: str) -> Process:
    command = [sys.executable, "-c", f"{LOAD}; sys.stdin.read()", shared]
    server = Process(command, device.folder / "server.log", environment=device.cli.environment)
    wait_until(lambda: server.output() != "", HANG_SECONDS, "the model", [server])
    return server


@pytest.mark.long
def test_the_daemon_serves_while_a_program_runs_and_then_exits(deployment: Deployment) -> None:
    ana, one, two = deployment.owner, deployment.add_server("one"), deployment.add_server("two")
    ana.share(write_files(ana.folder / "model", {"weights": "first"}))
    assert load(one.cli, "crew/model@1").stdout == "first\n"
    ana.stop()
    one.stop()

    server = start_server(one, "crew/model@1")  # This hit has to start a daemon.
    try:
        wait_until(lambda: has_daemon(one.home), HANG_SECONDS, "the daemon")
        daemon = lock_holder(one.home)
        assert load(two.cli, "crew/model").stdout == "first\n"
        # The other daemon has started later, so this one has been idle for longer.
        wait_until(lambda: lock_holder(two.home) is None, HANG_SECONDS, "the exit of the script's daemon")
        assert daemon is not None and lock_holder(one.home) == daemon

        os.kill(daemon.pid, signal.SIGSTOP)
        try:
            assert load(one.cli, "crew/model@1").stdout == "first\n", "a hit does not wait for the daemon"
        finally:
            os.kill(daemon.pid, signal.SIGCONT)
    finally:
        server.kill()
    wait_until(lambda: lock_holder(one.home) is None, HANG_SECONDS, "the exit of the server's daemon")


def test_a_new_pod_prints_a_path_and_serves_the_cache_that_it_has_inherited(
    deployment: Deployment, tmp_path: Path
) -> None:
    ana, old, new, later = deployment.owner, *map(deployment.add_server, ("old", "new", "later"))
    for pod in (old, new):
        pod.cli.variables["TRIMARAN_CACHE_DIR"] = str(tmp_path / "volume")
    ana.share(write_files(ana.folder / "model", {"weights": "first"}))
    old.cli.variables["CI"] = "true"
    printed = old.cli.run("cache", "path", "crew/model").stdout
    directory = Path(printed.removesuffix("\n"))
    assert (directory / "weights").read_text() == "first" and (directory.parent / PROTECTED).exists()
    assert lock_holder(old.home) is None, "a CI job leaves no process behind"
    ana.stop()

    assert new.cli.answer("cache", "path", "crew/model@1/weights")["path"] == str(directory / "weights")
    assert new.cli.answer("cache", "path", "crew/model", "--at", "today")["path"] == str(directory)
    new.start()
    assert load(later.cli, "crew/model@1").stdout == "first\n"
    assert new.cli.answer("verify", "crew/model")["done_bytes"] == len("first")

    deployment.kill_tracker()
    fallback = new.cli.run("cache", "path", "crew/model")
    assert fallback.stdout == printed and "may be outdated" in fallback.stderr


def test_sha256sum_checks_what_get_prints(deployment: Deployment, tmp_path: Path) -> None:
    ana = deployment.owner
    ana.share(write_files(ana.folder / "model", {"weights": "first", "a folder/é\u00a0.txt": "second"}))
    command = (
        f"{Path(sys.executable).parent}/trimaran get crew/model --checksum -o out | sha256sum --strict -c"
    )
    checked = subprocess.check_output(["sh", "-c", command], cwd=tmp_path, env=ana.cli.environment, text=True)
    assert checked.splitlines() == ["out/model/a folder/é\u00a0.txt: OK", "out/model/weights: OK"]


@pytest.mark.long
def test_a_cache_keeps_the_models_of_two_clusters_apart(tmp_path: Path) -> None:
    keys, cache = {}, {"TRIMARAN_CACHE_DIR": str(tmp_path / "cache")}
    try:
        for stage in ("staging", "production"):
            admin = Person(tmp_path / f"{stage}-admin")
            admin.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
            admin.answer(
                "share", str(write_files(tmp_path / stage / "model", {"weights": stage})), "--group", "crew"
            )
            keys[stage] = admin.answer("key", "create", "crew", "--name", "servers")["key"]
        runner, other, image = (
            Person(tmp_path / name, variables=cache) for name in ("runner", "other", "image")
        )

        assert load(runner, "crew/model@1", TRIMARAN_KEY=keys["staging"]).stdout == "staging\n"
        assert "different cluster" in load(runner, "crew/model@1", TRIMARAN_KEY=keys["production"]).stderr
        assert load(image, "crew/model@1").stdout == "staging\n"

        assert load(other, "crew/model@1", TRIMARAN_KEY=keys["production"]).stdout == "production\n"
        assert [load(person, "crew/model@1").stdout for person in (runner, other)] == [
            "staging\n",
            "production\n",
        ]
        assert "several clusters" in load(image, "crew/model@1").stderr

        # Old and new homes still recognize the version after the CA has changed.
        admin.answer("cluster", "rotate-ca", "--yes")
        assert load(other, "crew/model").stdout == "production\n"
        new_key = admin.answer("key", "create", "crew", "--name", "new")["key"]
        assert (
            load(Person(tmp_path / "new", variables=cache), "crew/model", TRIMARAN_KEY=new_key).stdout
            == "production\n"
        )
        assert len(other.answer("cache", "list")) == 2
    finally:
        kill_daemons_below(tmp_path)


def test_a_home_whose_daemon_runs_on_another_machine_says_so(deployment: Deployment) -> None:
    ana, node = deployment.owner, deployment.add_server("node")
    ana.share(write_files(ana.folder / "model", {"weights": "first"}))
    load(node.cli, "crew/model")
    node.stop()
    # On a network disk, the other machine's lock works, and its process and its socket do not.
    descriptor = lock_pid_file(node.home / "lock")
    try:
        (node.home / "lock").write_text("4194305\n")
        (node.home / CONTROL_SOCKET).touch()
        current, pinned = load(node.cli, "crew/model"), load(node.cli, "crew/model@2")
    finally:
        os.close(descriptor)
    assert current.stdout == "first\n" and pinned.returncode
    for result in (current, pinned):
        assert "runs on another host" in result.stderr and "TRIMARAN_CACHE_DIR" in result.stderr


@needs_root
def test_the_guide(deployment: Deployment, tmp_path: Path) -> None:
    numpy, safetensors = pytest.importorskip("numpy"), pytest.importorskip("safetensors.numpy")
    ana = deployment.owner
    serve, parts, lock = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
    work = write_files(
        tmp_path / "work", {"serve.py": serve, "model/config.json": "{}", "model/onnx/model.onnx": "graph"}
    )
    server = Person(tmp_path / "server")

    def run(person: Person, script: str, **variables: str) -> str:
        search_path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        environment = person.environment | search_path | variables
        result = subprocess.run(
            ["sh", "-ec", script], cwd=work, env=environment, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    def train(name: str) -> None:
        safetensors.save_file({name: numpy.zeros(4)}, work / "model/model.safetensors")

    def served() -> str:
        return run(server, commands("models", "Load it")).strip()

    # Other users cannot enter `tmp_path`.
    public = Path(run(server, "mktemp -d /tmp/trimaran-test-XXXXXX").strip())
    public.chmod(0o755)
    try:
        train("good")
        run(ana.cli, commands("models", "Publish the model"))
        (work / "parts.py").write_text(f"{parts}print(*sorted(path.name for path in directory.rglob('*')))")
        assert "config.json model.onnx model.safetensors" in run(
            server, "python parts.py", TRIMARAN_KEY_FILE="crew.key"
        )
        assert served() == "['good']"
        train("bad")
        run(ana.cli, commands("models", "Release the next version"))
        assert served() == "['good']"
        run(ana.cli, commands("models", "Release the next version", 1))
        assert served() == "['bad']"
        run(ana.cli, commands("models", "Roll back"))
        assert served() == "['good']"
        run(ana.cli, commands("models", "Roll back", 1))
        (work / "lock.py").write_text(lock)
        run(server, "python lock.py", TRIMARAN_KEY_FILE="crew.key")
        assert "model.safetensors" in run(
            server, commands("models", "Give a server a path").replace("vllm serve", "ls")
        )
        assert "crew/model@1" in run(server, commands("models", "Manage the space"))

        # No container engine runs here, so the Dockerfile's own step runs in a shell, with other paths.
        (step,) = re.findall(r"target=/run/build \\\n(.*?)\nUSER", GUIDE, re.DOTALL)
        for inside, outside in (
            ("/run/build", tmp_path),
            ("/run/secrets/key", "crew.key"),
            ("/models", public / "image"),
        ):
            step = step.replace(inside, str(outside))
        run(server, f"umask 077; {step}", TRIMARAN_CACHE_DIR=str(public / "image"))
        key = (work / "crew.key").read_bytes().strip()
        assert not any(
            key in path.read_bytes() or b"PRIVATE KEY" in path.read_bytes()
            for path in public.rglob("*")
            if path.is_file()
        )

        node = {"HOME": str(public), "TMPDIR": str(tmp_path), "USER": "ana"}
        heading = "Share the cache on a compute cluster"
        assert run(server, commands("models", heading), **node) == "['good']\n"
        (work / "nobody.py").write_text(AS_NOBODY + serve)
        colleague = Person(
            Path("/nonexistent"), variables={"TRIMARAN_CACHE_DIR": str(public / "model-cache")}
        )
        assert "cache cannot be used" in run(colleague, "! python nobody.py")
        run(server, commands("models", heading, 1), **node)
        for cache in ("model-cache", "image"):
            output = run(colleague, "python nobody.py", TRIMARAN_CACHE_DIR=str(public / cache))
            assert "['good']" in output and "Without a login" in output

        # A service that has dropped its privileges cannot even look into its default home.
        service = {"TRIMARAN_HOME": "", "HOME": str(tmp_path / "root"), "XDG_DATA_HOME": ""}
        (tmp_path / "root").mkdir(mode=0o700)
        assert "['good']" in run(colleague, "python nobody.py", **service)
        (work / "missing.py").write_text(AS_NOBODY + serve.replace("@stable", "@9"))
        assert "crew/model@9 is not in the cache" in run(colleague, "! python missing.py")

        (work / "plant.py").write_text(
            f"{AS_NOBODY}for folder, _, names in os.walk({str(public)!r}):\n"
            "    assert not any(os.access(f'{folder}/{name}', os.W_OK) for name in ('.', *names)), folder"
        )
        run(colleague, "python plant.py")
    finally:
        kill_daemons_below(tmp_path)
        shutil.rmtree(public)
