"""Streaming with `open`, `cat`, `send -` and `share -`, using real processes and pipes."""

from __future__ import annotations

import io
import json
import os
import random
import shlex
import signal
import subprocess
import sys
import tty
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import trimaran
from testkit.cli_users import Person
from testkit.network.ports import free_base_port
from testkit.processes import wait_until
from trimaran.errors import (
    ConflictError,
    DeniedError,
    NotFoundError,
    TrimaranError,
    UnfinishedError,
    UsageError,
)
from trimaran.reports import ShareResult
from trimaran.spool import Spool

pytestmark = pytest.mark.slow
LARGE = random.Random(1).randbytes(12 << 20)
COMMAND = [sys.executable, "-m", "trimaran"]


def person(folder: Path) -> Person:
    return Person(folder / "home", variables={"HOME": str(folder)})


def shell(who: Person, line: str) -> subprocess.CompletedProcess[bytes]:
    line = line.replace("trimaran ", f"{shlex.join(COMMAND)} ")
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", line],
        env=who.environment,
        cwd=who.home.parent,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=120,
        check=False,
    )


def start(who: Person, *words: str) -> subprocess.Popen[bytes]:
    pipe = subprocess.PIPE
    return subprocess.Popen([*COMMAND, *words], env=who.environment, stdin=pipe, stdout=pipe, stderr=pipe)


@pytest.fixture(scope="module")
def ana(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Person]:
    ana = person(tmp_path_factory.mktemp("ana"))
    ana.answer("start", "--name", "ana", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
    (data := ana.home.with_name("data")).joinpath("deep/er").mkdir(parents=True)
    (data / "large").write_bytes(LARGE)
    (data / "deep/x.csv").write_bytes(b"a,b\n1,2\n")
    (data / "evil").write_bytes("ä\tb\r\n\x1b]52;c;eA==\a\x9b".encode() + b"\x9b\r!\xc3")
    with zipfile.ZipFile(data / "a.zip", "w") as archive:
        archive.writestr("inner", "text")
    (data / "deep/er/up").symlink_to("../x.csv")
    (data / "short").symlink_to("deep/er")
    ana.answer("share", str(data), "--group", "crew")
    yield ana
    ana.run("stop")


@pytest.fixture
def robot(ana: Person, tmp_path: Path) -> Iterator[Person]:
    """A reader with an access key and no running daemon."""
    robot = person(tmp_path)
    robot.variables["TRIMARAN_KEY"] = (
        trimaran.connect(ana.home).keys.create("crew", os.urandom(4).hex()).key or ""
    )
    yield robot
    robot.run("stop")


def test_open_file_survives_a_fork_and_a_daemon_crash(robot: Person) -> None:
    client = trimaran.connect(robot.home, key=robot.variables["TRIMARAN_KEY"])
    assert zipfile.ZipFile(client.open("crew/data/a.zip")).read("inner") == b"text"
    assert list(client.open("crew/data@1/short/up")) == [b"a,b\n", b"1,2\n"]
    assert client.open(client.files.stat("crew/data/deep/er/up")).entry.path == "deep/x.csv"
    with pytest.raises(UsageError, match="is a folder"):
        client.open("crew/data/short")
    with pytest.raises(NotFoundError):
        client.open("crew/data/short/none")
    with pytest.raises(DeniedError):
        client.share_stream(unread := io.BytesIO(b"x"), "new")
    assert unread.tell() == 0

    file, local, chance = client.open("crew/data/large"), io.BytesIO(LARGE), random.Random(2)
    for size_bytes in (0, 1, 70_000, 5 << 20, 100, -1):
        position = chance.randrange(len(LARGE))
        assert file.seek(position) == local.seek(position)
        assert (file.read(size_bytes), file.readline()) == (local.read(size_bytes), local.readline())
    file.seek(5)
    if (child := os.fork()) == 0:
        try:
            os._exit(file.read(100_000) != LARGE[5:100_005])
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert file.read(10) == LARGE[5:15]

    parts: list[bytes] = []

    def kill_at_first(data: bytes) -> None:
        if not parts:
            pid = client.status().pid
            assert pid and pid != os.getpid()
            os.kill(pid, signal.SIGKILL)
        parts.append(data)

    client.files.read(file.entry, on_data=kill_at_first)
    assert b"".join(parts) == LARGE

    client.close()
    with pytest.raises(TrimaranError):
        file.read(1 << 20)
    assert file.tell() == 15, "a second try would miss the bytes that were buffered"


def test_cat(robot: Person) -> None:
    done = shell(robot, "trimaran cat crew/data/deep/x.csv crew/data/large")
    assert (done.returncode, done.stderr, done.stdout == b"a,b\n1,2\n" + LARGE) == (0, b"", True)
    done = shell(robot, "trimaran get crew/data/large -o - | head -c 5")
    assert (done.returncode, done.stderr, done.stdout) == (0, b"", LARGE[:5])


def test_stopping_the_daemon_aborts_a_read(robot: Person) -> None:
    client = trimaran.connect(robot.home, key=robot.variables["TRIMARAN_KEY"])
    entry, stops = client.files.find_file("crew/data/large"), [["stop"]]
    with pytest.raises(TrimaranError) as raised:  # The reader stalls, so the daemon cannot send its error.
        client.files.read(entry, on_data=lambda _: stops and robot.answer(*stops.pop()))
    assert raised.value.code == "peer-stopped"


def test_cat_errors_and_terminal_escaping(ana: Person) -> None:
    done = shell(ana, "trimaran cat crew/data/large crew/data/deep")
    assert (done.returncode, done.stdout) == (2, b"")
    assert b"trimaran ls crew/data/deep" in done.stderr
    with pytest.raises(UsageError, match="send link"):
        trimaran.connect(ana.home.with_name("unused")).open("trimaran:abc")
    ours, theirs = os.openpty()
    with open(ours, "rb", buffering=0) as terminal, open(theirs, "wb") as stdout:
        tty.setraw(stdout)
        subprocess.run(
            [*COMMAND, "cat", "crew/data/evil"], env=ana.environment, stdout=stdout, check=True, timeout=120
        )
        stdout.write(b".")
        stdout.flush()
        shown = b""
        while not shown.endswith(b"."):
            shown += terminal.read(1000)
    assert shown.decode() == "ä\tb\r\n\\x1b]52;c;eA==\\x07\\x9b\\x9b\r!\\xc3."
    with start(ana, "cat", "crew/data/large") as cat:
        assert cat.stdout and cat.stdout.read(1)
        cat.terminate()
        assert b"the output is incomplete" in cat.communicate(timeout=60)[1]
        assert cat.returncode == 130


def test_a_nightly_share_keeps_one_copy_and_all_versions(ana: Person) -> None:
    client, folder = trimaran.connect(ana.home), ana.home.with_name("Trimaran") / "crew"
    assert shell(ana, "echo one | trimaran share - --name db.sql").returncode == 0
    assert shell(ana, "trimaran share <(echo two) --name db.sql --replace").returncode == 0
    (folder / "log.txt").write_text("mine")
    for text in (b"1", b"2", b"3", b"3"):
        report = client.share_stream(io.BytesIO(text), "log.txt", replace=True)
        assert (report.saved_at, report.warnings) == (str(folder / "log (2).txt"), ())

    for error, name, group, wait in (
        (ConflictError, "db.sql", "crew", False),
        (NotFoundError, "x", "crow", False),
        (UsageError, "a/b", "crew", False),
        (ConflictError, "x", "crew", True),
    ):
        with pytest.raises(error):
            client.share_stream(unread := io.BytesIO(b"x"), name, group, wait=wait)
        assert unread.tell() == 0
    with pytest.raises(UsageError, match="empty"):
        client.share_stream(io.BytesIO(), "db.sql", replace=True)
    found = {path.name: path.read_text() for path in folder.iterdir() if path.name != ".trimaran"}
    assert found == {"db.sql": "two\n", "log.txt": "mine", "log (2).txt": "3"}
    assert [client.open(f"crew/db.sql@{number}").read() for number in (1, 2)] == [b"one\n", b"two\n"]
    assert client.open("crew/log.txt@1").read() == b"1"

    def take_the_name(_: object) -> None:
        if "late" not in [file.name for file in client.ls()]:
            client.share(folder / "log.txt", name="late")

    with pytest.raises(ConflictError) as rejected:
        client.share_stream(io.BytesIO(b"precious"), "late", on_progress=take_the_name)
    assert shell(ana, rejected.value.details[0].partition("from there: ")[2] + " --replace").returncode == 0
    assert client.open("crew/late").read() == b"precious"


@pytest.mark.parametrize(
    "error", [UnfinishedError("The wait has ended.", code="timeout"), KeyboardInterrupt()]
)
def test_interrupted_wait_reports_that_the_input_is_shared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    def share_and_wait(path: Path, group: str, name: str, **options: Any) -> None:
        report = ShareResult(
            group=group, name=name, manifest_id="m", size_bytes=1, pieces=1, files=1, saved_at=str(path)
        )
        options["on_shared"](report)
        raise error

    client = trimaran.connect(tmp_path / "home")
    monkeypatch.setattr(client, "_prepare_stream", lambda *_: str(tmp_path))
    monkeypatch.setattr(client, "_share_spooled", share_and_wait)
    with pytest.raises(type(error), match=r"crew/x is shared\. It is saved as [^\n]*$"):
        client.share_stream(io.BytesIO(b"x"), "x", "crew", wait=True)


def test_piped_input_is_sent_through_a_link(tmp_path: Path) -> None:
    sender, receiver = person(tmp_path / "sender"), person(tmp_path)
    (spool := sender.home / "spool").mkdir(parents=True)
    (spool / ".0123456789abcdef.spool").write_text("left by a kill")
    with Spool(spool) as other, start(sender, "send", "-", "--name", "x.tar", "--json") as send:
        assert send.stdin and send.stdout and send.stderr
        try:
            send.stdin.write(LARGE)
            send.stdin.close()
            ready = json.loads(send.stdout.readline())
            assert ready["name"] == "x.tar"
            done = shell(receiver, f"trimaran get {shlex.quote(ready['link'])} -o -")
            assert (done.returncode, done.stderr, done.stdout == LARGE) == (0, b"", True)
            os.set_blocking(send.stderr.fileno(), False)
            notes = bytearray()

            def has_seen_the_end() -> bool:
                assert send.stderr
                notes.extend(send.stderr.read() or b"")
                return b"finished downloading" in notes

            wait_until(has_seen_the_end, 30, "the sender's note", [])
        finally:
            send.terminate()
        assert send.wait(60) == 0
        assert list(spool.iterdir()) == [other.path]
    assert not list((receiver.home / "links").iterdir())
