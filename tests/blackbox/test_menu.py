"""The interactive menu, driven through a pseudo-terminal."""

from __future__ import annotations

import errno
import fcntl
import os
import pty
import re
import select
import signal
import struct
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from rig import CLEAN, PASSWORD, Cluster, Person, wait_for

from testkit.files import write
from testkit.forked_cli import fork_on_terminal
from testkit.network.ports import free_base_port
from testkit.processes import wait_until_blocked

_STYLES = re.compile(r"\x1b\[[0-9;?]*[a-zA-Z]|\x1b\][^\x07]*\x07")
# The word "verified" alone would also match the legend of the piece map, while the download is still running.
DOWNLOAD_RESULT = ", verified, in "


class Terminal:
    """Runs `trimaran` in a pseudo-terminal, and types into it."""

    def __init__(self, environment: dict[str, str], *argv: str, lines: int = 50, columns: int = 120) -> None:
        self.descriptor, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))
        self._process = fork_on_terminal(argv, CLEAN | {"TERM": "xterm-256color"} | environment, terminal)
        os.close(terminal)
        self.pid = self._process.pid
        self.seen = ""
        self._read_until = 0

    def expect(self, text: str, seconds: float = 60.0) -> str:
        """Read until `text` appears, and return the output before it."""
        deadline = time.monotonic() + seconds
        while True:
            at = self.seen.find(text, self._read_until)
            if at >= 0:
                before = self.seen[self._read_until : at]
                self._read_until = at + len(text)
                return before
            assert time.monotonic() < deadline, f"no {text!r} in:\n{self.seen[self._read_until :]}"
            assert self._read(0.2), f"it ended without {text!r}:\n{self.seen[self._read_until :]}"

    def _read(self, seconds: float) -> bool:
        """Read the available output. Return False if the program has closed the terminal."""
        readable, _, _ = select.select([self.descriptor], [], [], seconds)
        if not readable:
            return True
        try:
            data = os.read(self.descriptor, 65536)
        except OSError as error:
            if error.errno == errno.EIO:
                return False
            raise
        self.seen += _STYLES.sub("", data.decode(errors="replace"))
        return bool(data)

    def type(self, text: str) -> None:
        os.write(self.descriptor, f"{text}\n".encode())

    def hang_up(self) -> None:
        """Close the terminal, as when its window is closed."""
        nothing = os.open(os.devnull, os.O_RDONLY)
        os.dup2(nothing, self.descriptor)
        os.close(nothing)

    def press_ctrl_c(self) -> None:
        wait_until_blocked(self.pid)
        os.write(self.descriptor, b"\x03")

    def choose(self, title: str) -> None:
        """Select the menu entry with this title, showing the menu first if necessary."""
        menu = self.expect("What would you like to do")
        if title not in menu:
            self.type("")
            menu = self.expect("What would you like to do")
        if title not in menu:
            self.type("m")
            menu = self.expect("What would you like to do")
        match = re.search(rf"(\d+)  {re.escape(title)}", menu)
        assert match is not None, f"no {title!r} in:\n{menu}"
        self.type(match[1])

    def exit_code(self, seconds: float = 30.0) -> int:
        deadline = time.monotonic() + seconds
        while self._read(0.1):
            assert time.monotonic() < deadline, f"it goes on:\n{self.seen[-2000:]}"
        return self._process.wait()

    def close(self) -> None:
        if self._process.poll() is None:
            # The fork server reaps a process that exits meanwhile.
            with suppress(FileNotFoundError, ProcessLookupError):
                wait_until_blocked(self.pid)
            self._process.terminate()
            self._process.wait()
        os.close(self.descriptor)


@pytest.fixture
def terminal() -> Iterator[Callable[..., Terminal]]:
    opened: list[Terminal] = []

    def open_one(environment: dict[str, str], *argv: str, **size: int) -> Terminal:
        opened.append(Terminal(environment, *argv, **size))
        return opened[-1]

    yield open_one
    for session in opened:
        session.close()


def test_new_user_registers_and_shares_a_file(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    source = tmp_path / "letter to all.txt"
    source.write_text("ahoy\n" * 1000)
    home = tmp_path / "home"
    menu: Terminal = terminal({"TRIMARAN_HOME": str(home)})

    # No cluster is configured yet, so the menu asks for one.
    menu.expect("How do you want to begin?")
    menu.expect("Your choice")
    menu.type("3")
    menu.expect("The trackers' addresses")
    menu.type(cluster.options["TRIMARAN_TRACKERS"])
    menu.expect("CA certificate")
    menu.type(cluster.options["TRIMARAN_CA"])

    menu.choose("Create an account")
    menu.expect("Your user name")
    menu.type("menu-ana")
    menu.expect("Password:")
    menu.type(PASSWORD)
    menu.expect("Repeat the password:")
    menu.type(PASSWORD)
    menu.expect("logged in as menu-ana")

    menu.choose("Create a group")
    menu.expect("The new group's name")
    menu.type("menu-crew")
    menu.expect("$ trimaran group create menu-crew")
    menu.expect("Created the group menu-crew.")

    # Returning from a prompt, and an invalid choice.
    menu.choose("Download files")
    menu.expect("menu-crew has no files yet.")
    menu.expect("What would you like to do")
    menu.type("no number")
    menu.expect("Type a number")
    menu.expect("What would you like to do")
    menu.type("")
    menu.choose("List all groups")
    menu.expect("menu-ana")

    menu.choose("Share a file or a folder")
    menu.expect("Which file or folder")
    menu.type(str(tmp_path / "none"))
    menu.expect("There is no")
    menu.expect("Which file or folder")
    menu.type(f"'{source}'")
    menu.expect("Its name in the group")
    menu.type("")
    menu.expect("Sharing menu-crew/letter to all.txt")

    menu.choose("Show transfers")
    menu.expect("[C]")
    menu.choose("Watch the transfers")
    menu.expect("[C]")
    menu.press_ctrl_c()
    menu.choose("List a group's files")
    menu.expect("letter to all.txt")

    # Another user downloads the file while the menu is open.
    ben = Person(cluster.options, tmp_path / "ben", "menu-ben")
    ben.ok("register", "menu-ben")
    ben.ok("group", "join", "menu-crew")
    menu.expect("What would you like to do")
    menu.type("")
    menu.expect("menu-ben asks to join menu-crew.")
    menu.choose("Accept a request")
    menu.expect("1  menu-ben")
    menu.type("1")
    menu.expect("menu-ben is now a member")
    got = ben.ok("get", "menu-crew/letter to all.txt", "-o", str(tmp_path / "out"))
    assert Path(got["path"]).read_text() == source.read_text()

    menu.expect("What would you like to do")
    menu.type("q")
    assert menu.exit_code() == 0
    assert "Traceback" not in menu.seen
    assert PASSWORD not in menu.seen


@pytest.mark.slow
def test_menu_fits_a_small_terminal_and_output_stays_visible(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    ana = Person(cluster.options, tmp_path / "home", "small-ana")
    ana.ok("register", ana.name)
    menu: Terminal = terminal(ana.environment, lines=24, columns=80)
    first = menu.expect("What would you like to do")
    for title in (
        "Create a group",
        "Ask to join",
        "Accept a request",
        "Share a",
        "Download",
        "Show the cluster",
    ):
        assert title in first
    assert len(first.splitlines()) < 24
    menu.type("m")
    menu.expect("\n")
    shown = menu.expect("What would you like to do")
    assert "Log out" in shown
    numbers = re.findall(r" (\d+)  [A-Z]", first + shown)
    assert len(numbers) == len(set(numbers)), "a number has two meanings"
    assert len(shown.splitlines()) < 24  # The prompt takes one more line.
    assert max(len(line.rstrip()) for line in shown.splitlines()) <= 80

    menu.type("")
    menu.choose("Show the status")
    menu.expect("small-ana on ")
    assert (
        len(menu.expect("What would you like to do").splitlines()) == 5
    )  # The status is not followed by the menu.
    menu.type("2")
    menu.expect("You are not in a group yet.")
    assert len(menu.expect("What would you like to do").splitlines()) < 5
    menu.type("")

    # After logging out the menu is different, so it is shown at once.
    menu.choose("Log out")
    menu.expect("ogged out")
    assert "Create an account" in menu.expect("What would you like to do")


@pytest.mark.slow
def test_the_menu_offers_to_replace(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    ana, ben = (Person(cluster.options, tmp_path / name, f"replacing-{name}") for name in ("ana", "ben"))
    ana.ok("register", ana.name)
    ana.ok("group", "create", "replacing")
    ben.ok("register", ben.name)
    ben.ok("group", "join", "replacing")
    ana.ok("member", "accept", "replacing", ben.name)
    letter, got = tmp_path / "letter", tmp_path / "out" / "letter"

    def share(menu: Terminal) -> None:
        menu.choose("Share a file or a folder")
        menu.expect("Which file or folder")
        menu.type(str(letter))
        menu.expect("Its name in the group")
        menu.type("")

    def get(menu: Terminal) -> None:
        menu.choose("Download files")
        menu.expect("Which files")
        menu.type("")
        menu.expect("Download into which folder")
        menu.type(str(got.parent))

    of_ana: Terminal = terminal(ana.environment)
    of_ben: Terminal = terminal(ben.environment)
    letter.write_text("first")
    share(of_ana)
    of_ana.expect("Sharing replacing/letter")
    get(of_ben)
    of_ben.expect(DOWNLOAD_RESULT)

    letter.write_text("second")
    share(of_ana)
    of_ana.expect("You already share different content")
    of_ana.expect("Replace the existing content")
    of_ana.type("n")
    share(of_ana)
    of_ana.expect("Replace the existing content")
    of_ana.type("y")
    of_ana.expect("--replace")
    of_ana.expect("Sharing replacing/letter")

    get(of_ben)
    of_ben.expect("Replace the existing content")
    assert got.read_text() == "first"
    of_ben.type("y")
    of_ben.expect("--replace")
    of_ben.expect(DOWNLOAD_RESULT)
    assert got.read_text() == "second"
    assert "not seeding" not in of_ben.seen, "the menu keeps the daemon running"

    # Local changes are preserved in the trash.
    got.write_text("ben's own")
    get(of_ben)
    of_ben.expect("Replace the existing content")
    of_ben.type("y")
    of_ben.expect("went to the trash, with your changes")
    assert got.read_text() == "second"
    assert "ben's own" in [path.read_text() for path in got.parent.glob(".trimaran/trash/*")]

    # The menu lists the oldest version first.
    of_ana.choose("Restore an earlier version")
    for question, reply in (("Which file", ""), ("Which version", "1")):
        of_ana.expect(question)
        of_ana.type(reply)
    of_ana.expect("$ trimaran restore replacing/letter@1")

    of_ben.choose("Sync a folder")
    for question, reply in (
        ("whole group", "y"),
        ("Which folder", str(tmp_path / "synced")),
    ):
        of_ben.expect(question)
        of_ben.type(reply)
    of_ben.choose("Stop syncing a folder")
    of_ben.expect("1  replacing")
    of_ben.type("1")
    of_ben.expect("What would you like to do")
    assert ben.ok("sync", "list") == []


def test_ctrl_c_leaves_the_menu(cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path) -> None:
    menu: Terminal = terminal(cluster.options | {"TRIMARAN_HOME": str(tmp_path / "home")})
    menu.expect("What would you like to do")
    menu.press_ctrl_c()
    assert menu.exit_code() == 0
    assert "Traceback" not in menu.seen


def test_ctrl_c_aborts_the_password_prompt(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    home = cluster.options | {"TRIMARAN_HOME": str(tmp_path / "home")}
    login: Terminal = terminal(home, "login", "asked-ana")
    login.expect("Password:")
    login.press_ctrl_c()
    assert login.exit_code() == 130
    register: Terminal = terminal(home, "register", "asked-ana")
    register.expect("Password:")
    register.type("half of it")
    register.expect("Repeat the password:")
    assert "half of" not in register.seen
    wait_until_blocked(register.pid)
    os.kill(register.pid, signal.SIGTERM)
    assert register.exit_code() == 130
    assert "Traceback" not in login.seen + register.seen


def test_a_short_password_is_rejected_before_it_is_repeated(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    register: Terminal = terminal(cluster.options | {"TRIMARAN_HOME": str(tmp_path)}, "register", "short-ana")
    register.expect("Password:")
    register.type("short")
    assert register.exit_code() == 2
    assert "at least 8 characters" in register.seen


def test_closing_the_terminal_stops_the_idle_daemon(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    ana = Person(cluster.options, tmp_path / "home", "closing-ana")
    ana.environment["CI"] = "true"  # Otherwise the process of an idle daemon lingers.
    ana.ok("register", ana.name)
    menu: Terminal = terminal(
        ana.environment | {"TRIMARAN_HOME": str(tmp_path / "other")}, "--home", str(ana.home)
    )
    menu.expect("What would you like to do")
    wait_for(lambda: ana.ok("status")["pid"], "the daemon to serve")
    menu.type("")
    menu.choose("Show the status")  # A command installs its own signal handlers.
    menu.expect("closing-ana on ")
    menu.expect("What would you like to do")
    menu.hang_up()
    assert menu.exit_code() == 0
    assert not ana.has_daemon()


def test_progress_on_a_terminal(cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path) -> None:
    ana, ben = (Person(cluster.options, tmp_path / name, f"progress-{name}") for name in ("ana", "ben"))
    ana.ok("register", ana.name)
    ana.ok("group", "create", "progress")
    ben.ok("register", ben.name)
    ben.ok("group", "join", "progress")
    ana.ok("member", "accept", "progress", ben.name)
    source = tmp_path / "big"
    source.write_bytes(os.urandom(1 << 20) * 12)
    ana.start_peer()
    try:
        ana.ok("share", str(source), "--group", "progress")
        getting: Terminal = terminal(
            ben.environment, "get", "progress/big", "-o", str(tmp_path / "out"), "--limit-download", "3M"
        )
        getting.expect("downloading")
        getting.expect("/12.0 MiB")
        getting.expect("48 pieces")
        getting.expect(ana.name)
        getting.press_ctrl_c()
        assert getting.exit_code() == 130
        assert "progress is kept" in getting.seen
        assert "taken effect" not in getting.seen
        again: Terminal = terminal(ben.environment, "get", "progress/big", "-o", str(tmp_path / "out"))
        again.expect(DOWNLOAD_RESULT)
        assert again.exit_code() == 0
        assert "not seeding" in again.seen
        # The daemon's process lingers after a command, but serves nothing, and a CI job's command ends it.
        assert ben.ok("status", environment={"CI": "true"})["listen"] is None
        assert not ben.has_daemon()
        assert (tmp_path / "out" / "big").read_bytes() == source.read_bytes()
    finally:
        ana.stop_peer()


def test_tracker_local_shows_the_process_ids_on_a_narrow_terminal(
    terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    options = ("--nodes", "1", "--data-dir", str(tmp_path / "nodes"), "--base-port", str(free_base_port(1)))
    home = {"TRIMARAN_HOME": str(tmp_path / "home")}
    table = terminal(home, "tracker", "local", *options, columns=80).expect("Ready")
    assert re.search(r"^n1 .* \d+\s*$", table, re.MULTILINE)
    assert "…" not in table


@pytest.mark.slow
def test_the_menu_creates_a_folder_that_the_group_edits(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    ana = Person(cluster.options, tmp_path / "ana", "syncing-ana")
    ana.ok("register", ana.name)
    ana.ok("group", "create", "syncing")
    menu: Terminal = terminal(ana.environment)
    for name, prompt in (("Campaign", "This creates"), ("Campain", "Did you mean syncing/Campaign?")):
        menu.choose("Sync a folder")
        for question, reply in (
            ("whole group", "n"),
            ("1  A new shared folder", "1"),
            ("Which folder", str(write(tmp_path / name, brief="text"))),
            ("Its name in the group", ""),
            (prompt, "y" if name == "Campaign" else "n"),
        ):
            menu.expect(question)
            menu.type(reply)
    menu.expect("What would you like to do")
    assert [(share["name"], share["editors"]) for share in ana.ok("ls", "syncing")] == [("Campaign", "all")]


@pytest.mark.slow
def test_sync_add_offers_to_create_a_folder_that_exists_nowhere(
    cluster: Cluster, terminal: Callable[..., Terminal], tmp_path: Path
) -> None:
    ana = Person(cluster.options, tmp_path / "ana", "starting-ana")
    ana.ok("register", ana.name)
    ana.ok("group", "create", "starting")
    for name, reply, result in (("campaign", "y", "up to date"), ("future", "n", "create the directory")):
        command: Terminal = terminal(ana.environment, "sync", "add", f"starting/{name}", str(tmp_path / name))
        command.expect(f"starting has no share {name}.")
        command.type(reply)
        command.expect(result)
    ana.ok("sync", "add", "starting/scripted", str(tmp_path / "scripted"), "--yes")
    ana.ok("sync", "add", "starting/campain", str(tmp_path / "mistyped"), "--yes")
    ana.ok("sync", "add", "starting/awaited", str(tmp_path / "awaited"))
    assert [share["name"] for share in ana.ok("ls", "starting")] == ["campaign", "scripted"]
    assert not (tmp_path / "future").exists()
