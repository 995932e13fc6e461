"""A Windows device under Wine, installed with the installer, in a team with a Linux device.

The tests share both devices, and each has its own shares. The last one uninstalls.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from testkit.browser import running_browser
from testkit.browser_steps import click, create_invite, share_folder, start_team
from testkit.cli_users import Person
from testkit.files import arrives, paths_below, random_file, read, write
from testkit.hostile_names import hostile_names
from testkit.network.internet import Internet
from testkit.network.remote_team import person_on
from testkit.network_namespaces import Unavailable
from testkit.processes import wait_until
from testkit.wine import Windows, build_installer, running_windows

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]
WAIT_SECONDS = 300
INSTALLED_NAMES = {"bin", "licenses", "python", "uninstall.exe"}


@dataclass
class Team:
    internet: Internet
    installer: Path
    ana: Person
    win: Windows

    def synced(self, name: str, files: dict[str, str]) -> tuple[Path, Path]:
        """Sync a new folder of Ana's both ways, and return her directory and that of the Windows device."""
        anas, wins = write(self.internet.folder / name, files), self.win.profile / name
        self.ana.answer("sync", "add", f"crew/{name}", str(anas), "--yes")
        self.win.answer("sync", "add", f"crew/{name}", self.win.path(wins), "--yes")
        until_equal(anas, wins)
        return anas, wins

    def report(self) -> str:
        return self.win.run("sync", "list").stdout

    def kill_daemon(self) -> None:
        pid = int((self.win.home / "lock").read_text())
        self.win.python(f"from trimaran.system import processes; processes.kill({pid})")

    def running_pythons(self) -> list[str]:
        """Return the executable of each process that runs the installed Python, such as a daemon or a tracker."""
        program = """
import ctypes, runpy, sys, _winapi
for pid in runpy.run_path(sys.prefix + '/setup_steps.py')['own_processes']():
    process, path = _winapi.OpenProcess(0x1000, False, pid), ctypes.create_unicode_buffer(1024)
    ctypes.windll.kernel32.QueryFullProcessImageNameW(process, 0, path, ctypes.byref(ctypes.c_uint32(1024)))
    print(path.value.rpartition('\\\\')[2])
"""
        return self.win.python(program).split()

    @contextmanager
    def holding_open(self, path: Path) -> Iterator[None]:
        """Keep a file open without allowing its deletion, as Word does."""
        code = f"import sys; file = open({self.win.path(path)!r}); print(flush=True); sys.stdin.read()"
        with self.win.start(self.win.installation / "python/python.exe", "-c", code) as holder:
            assert holder.stdout is not None and holder.stdout.readline()
            yield


@pytest.fixture(scope="module")
def team(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Team]:
    folder = tmp_path_factory.mktemp("windows")
    with ExitStack() as stack:
        try:
            installer, internet = build_installer(folder), stack.enter_context(Internet(folder))
        except Unavailable as reason:
            pytest.skip(str(reason))
        office = internet.router()
        ana = person_on(internet, "ana", internet.host(office))
        win = stack.enter_context(running_windows(folder / "wine", internet.host(office)))
        win.install(installer)
        # The periodic scan would hide a broken watcher.
        package = win.installation / "python/Lib/site-packages/peer"
        with (package / "settings.py").open("a") as settings:
            settings.write("DEFAULT_TIMINGS = Timings(rescan_seconds=86400)\n")
        for bytecode in package.glob("__pycache__/settings.*"):  # Python would ignore the edit.
            bytecode.unlink()
        ana.answer("start", "--name", "ana")
        ana.answer("group", "create", "crew")
        win.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "win")
        yield Team(internet, installer, ana, win)
        assert "Traceback" not in (win.home / "peer.log").read_text()


def until_equal(one: Path, other: Path) -> None:
    wait_until(lambda: other.is_dir() and read(one) == read(other), WAIT_SECONDS, f"{one.name} is in sync")


def test_files_and_folders_travel_both_ways(team: Team, tmp_path: Path) -> None:
    ana, win = team.ana, team.win
    film = random_file(tmp_path / "film.bin", 20 << 20)
    tree = write(
        tmp_path / "tree", {f"sub {number % 3}/Für {number} 🙂.txt": "a\nb\r\n" for number in range(20)}
    )
    for path in (film, tree):
        ana.answer("share", str(path), "--group", "crew")
        win.answer("get", f"crew/{path.name}")
    assert (win.profile / "film.bin").read_bytes() == film.read_bytes()
    assert read(win.profile / "tree") == read(tree)
    assert "Für 0 🙂.txt" in win.run("ls", "crew/tree/sub 0").stdout

    back = random_file(win.profile / "back.bin", 5 << 20)
    win.answer("share", win.path(back), "--group", "crew")
    ana.answer("get", "crew/back.bin", "-o", str(tmp_path))
    assert (tmp_path / "back.bin").read_bytes() == back.read_bytes()

    program = """
import trimaran
print((trimaran.cached_path('crew/tree') / 'sub 1/Für 1 🙂.txt').read_bytes())
with trimaran.connect() as client, client.open('crew/film.bin') as file:
    print(file.read(4).hex())
"""
    assert win.python(program).split() == ["b'a\\nb\\r\\n'", film.read_bytes()[:4].hex()]
    win.answer("cache", "clear", "--in-use")
    assert not paths_below(win.home, "Für*")


def test_a_folder_syncs_both_ways_with_its_history(team: Team) -> None:
    files = {f"doc{number}.txt": f"text {number}" for number in range(9)} | {
        "sub/a.txt": "a",
        "run.sh": "true",
    }
    anas, wins = team.synced("work", files)
    (anas / "run.sh").chmod(0o755)
    write(anas, {"doc1.txt": "from Linux", "new/b.txt": "b", "doc2.txt": None})
    (anas / "doc3.txt").rename(anas / "sub/doc3.txt")
    until_equal(anas, wins)

    team.win.python("""
import os; os.chdir('work'); os.mkdir('w')
for name in 'doc4.txt', 'w/c.txt', 'run.sh': open(name, 'w').write('from Windows')
os.unlink('doc5.txt'); os.rename('sub', 'moved')
""")
    until_equal(anas, wins)
    assert (anas / "moved/doc3.txt").exists() and os.access(anas / "run.sh", os.X_OK)
    team.win.answer("restore", "crew/work/doc5.txt")
    wait_until((anas / "doc5.txt").exists, WAIT_SECONDS, "the restored file")
    until_equal(anas, wins)

    team.win.answer("stop")
    write(anas, {"doc1.txt": "Linux side"})
    write(wins, {"doc1.txt": "Windows side"})
    team.win.answer("start")
    both = {b"Linux side", b"Windows side"}
    wait_until(lambda: both <= set(read(anas).values()), WAIT_SECONDS, "a conflict keeps both sides")
    until_equal(anas, wins)


def test_an_open_file_is_named_and_blocks_no_other(team: Team) -> None:
    anas, wins = team.synced("office", {"open.doc": "first", "other.doc": "first"})
    with team.holding_open(wins / "open.doc"):
        write(anas, {"open.doc": "edited while open", "other.doc": "second"})
        wait_until(lambda: read(wins).get("other.doc") == b"second", WAIT_SECONDS, "the other file")
        wait_until(lambda: "open in another program" in team.report(), WAIT_SECONDS, "the reason")
        assert "open.doc" in team.report() and read(wins)["open.doc"] == b"first"
        write(wins, {"mine.doc": "Windows still publishes"})
        wait_until((anas / "mine.doc").exists, WAIT_SECONDS, "a new file")
    until_equal(anas, wins)
    assert read(anas)["open.doc"] == b"edited while open"


def test_no_received_name_leaves_its_folder_and_none_is_deleted(team: Team, tmp_path: Path) -> None:
    ana, win = team.ana, team.win
    names = hostile_names(random.Random(1), 150)
    anas, wins = team.synced("names", {"victim.txt": "mine", "long victim name.txt": "mine"})
    hostile = {f"{name}/inner" if number % 3 == 0 else name: "hostile" for number, name in enumerate(names)}
    write(anas, hostile | {"valid.txt": "valid"})
    (anas / "link").symlink_to("victim.txt")
    wait_until(lambda: "valid.txt" in read(wins), WAIT_SECONDS, "the valid name")
    wait_until(lambda: "Windows does not allow" in team.report(), WAIT_SECONDS, "the report")
    write(wins, {"reply.txt": "reply"})
    wait_until((anas / "reply.txt").exists, WAIT_SECONDS, "Windows still publishes")
    assert hostile.keys() <= read(anas).keys() and (anas / "link").is_symlink()
    assert win.run("get", "crew/names", "-o", "out").returncode != 0
    assert (win.profile / "out/names/valid.txt").exists()
    assert (
        "cannot be cached"
        in win.execute(
            win.installation / "python/python.exe",
            "-c",
            "import trimaran; trimaran.cached_path('crew/names')",
        ).stderr
    )

    # The names of shares and groups are joined to paths too.
    ana.answer("group", "create", "..\\group")
    win.answer("join", ana.answer("invite", "create", "..\\group")["link"])
    source = write(tmp_path, file="hostile") / "file"
    shares = ["..\\top.txt", "C:\\top.txt", "\\\\host\\share", "nul", "victim.txt:stream", "victim.txt."]
    for name in shares:
        ana.answer("share", str(source), "--group", "..\\group", "--name", name)
    assert win.run("get", f"..\\group/{shares[0]}", "-o", "out").returncode != 0
    assert win.run("sync", "add", "..\\group").returncode != 0
    ana.answer("share", str(write(tmp_path, good="good") / "good"), "--group", "..\\group")
    win.answer("sync", "add", "..\\group", "everything")
    wait_until((win.profile / "everything/good").exists, WAIT_SECONDS, "the valid share")
    ana.answer("mv", "..\\group/good", "..\\moved")
    wait_until(lambda: "moved'" in team.report(), WAIT_SECONDS, "the report")

    outside = (path for path in paths_below(win.prefix / "drive_c") if not path.is_relative_to(win.home))
    small = (path for path in outside if path.is_file() and path.stat().st_size < 10)
    assert [path for path in small if path.read_bytes() == b"hostile"] == []
    assert not (win.profile / "moved").exists() and read(wins)["victim.txt"] == b"mine"
    win.answer("sync", "remove", "..\\group")


def test_paths_and_patterns_can_be_written_as_on_windows(team: Team) -> None:
    win, private = team.win, ["x.log", "priv/pay.txt", "raw/big.bin", "my pay", "Desktop.ini", "~WRL0001.tmp"]
    folder = write(win.profile / "My Docs", {name: name for name in [*private, "a.jpg", "b.jpg"]})
    (folder / ".trimaranignore").write_text("*.LOG\r\npriv\\*.txt\r\n/my\\ pay\r\n")
    share = ("share", ".\\My Docs\\", "--group", "crew", "--exclude", "raw\\big.bin")
    refused = win.run(*share)  # The first two rules match on no system, so their files are held.
    assert refused.returncode == 2, refused.stderr
    assert "--allow-secret=/priv/pay.txt --allow-secret=/x.log" in refused.stderr
    (folder / ".trimaranignore").write_text("*.log\r\npriv/*.txt\r\n/my\\ pay\r\n")
    win.answer(*share)
    assert win.run("share", "My Docs\\*.jpg", "--group", "crew").returncode == 0
    team.ana.answer("get", "crew/My Docs", "-o", str(team.internet.folder))
    assert read(team.internet.folder / "My Docs").keys() == {".trimaranignore", "a.jpg", "b.jpg"}
    assert {"a.jpg", "b.jpg"} <= {share["name"] for share in team.ana.answer("ls", "crew")}
    for words, reason in (
        (("sync", "add", "crew/mangled", 'My Docs" --yes'), "backslash"),
        (("sync", "add", "crew/drive", "C:\\", "--yes"), "whole drive"),
        (("share", "C:\\", "--group", "crew", "--name", "drive"), "whole drive"),
        (("share", "*.none", "--group", "crew"), "*.none"),
        (("share", win.path(win.home / "control.sock"), "--group", "crew"), "keys"),
    ):
        result = win.run(*words)
        assert result.returncode > 1 and reason in result.stderr, result.stderr


def test_thousands_of_connections_do_not_end_the_daemon(team: Team) -> None:
    pid = (team.win.home / "lock").read_text()
    program = """
import socket, struct, trimaran
(port,) = struct.unpack_from('>H', open(r'AppData/Local/trimaran/control.sock', 'rb').read())
connections = [socket.create_connection(('127.0.0.1', port)) for _ in range(2100)]
trimaran.connect().groups.list()
"""
    team.win.python(program)
    assert (team.win.home / "lock").read_text() == pid


def test_redirected_streams_behave_as_on_linux(team: Team, tmp_path: Path) -> None:
    data = random_file(tmp_path / "piped.bin", 2 << 20)
    team.ana.answer("share", str(data), "--group", "crew")
    with team.win.start(team.win.installation / "bin/trimaran.exe", "cat", "crew/piped.bin") as cat:
        assert cat.stdout and cat.stderr and cat.stdout.read(1 << 20) == data.read_bytes()[: 1 << 20]
        cat.stdout.close()
        cat.wait()
    assert not list(team.win.home.glob("crash-*"))
    program = "import trimaran.system.processes as p, sys; p.prepare_process(); sys.exit(sys.stdin.isatty())"
    team.win.python(
        f"import subprocess as s, sys; s.run([sys.executable, '-c', {program!r}], stdin=s.DEVNULL, check=True)"
    )


def test_every_module_for_windows_can_be_imported(team: Team) -> None:
    team.win.python("""
import importlib, pkgutil, trimaran.system.windows as package
for module in pkgutil.iter_modules(package.__path__, package.__name__ + '.'):
    importlib.import_module(module.name)
""")


def test_the_daemon_has_compiled_only_the_module_that_the_fixture_has_edited(team: Team) -> None:
    unchecked_hash = (1).to_bytes(
        4, "little"
    )  # The flags in the header of the installer's bytecode (PEP 552).
    bytecode = {path: path.read_bytes() for path in paths_below(team.win.installation, "*.pyc")}
    compiled = [path for path, data in bytecode.items() if data[4:8] != unchecked_hash]
    assert [(path.parts[-3], path.name.partition(".")[0]) for path in compiled] == [("peer", "settings")]
    assert not any(b"/files/python/" in data for data in bytecode.values()), "it names the build directory"


def test_sleep_is_noticed_although_the_monotonic_clock_keeps_running(team: Team) -> None:
    """Wine cannot sleep, so both of Python's clocks are advanced, as Windows does during sleep."""
    program = """
import time
from trimaran.network.monitor import NetworkMonitor
from trimaran.system.machine import awake_seconds
started_at = awake_seconds()
while awake_seconds() == started_at:
    time.sleep(0.01)
monitor, wall, monotonic = NetworkMonitor(), time.time, time.monotonic
time.time, time.monotonic = lambda: wall() + 30, lambda: monotonic() + 30
print(monitor.poll())
"""
    assert "has slept" in team.win.python(program)


def test_the_disk_usage_of_a_sparse_file_excludes_its_holes(team: Team) -> None:
    """Wine accepts the request for a sparse file, and ignores it, because every file on Linux may have holes."""
    program = """
from trimaran.system import files
from trimaran.system.windows import native
with files.create_file('sparse.bin') as file:
    native.set_sparse(file.fileno(), is_sparse=True)
    files.set_size(file.fileno(), 64 << 20)
    files.write_all(file.fileno(), b'x' * (1 << 20), 63 << 20)
print(files.disk_usage_bytes('sparse.bin'))
"""
    assert 1 << 20 <= int(team.win.python(program)) < 2 << 20


def test_the_windows_layer_respects_reparse_points_that_wine_lacks(team: Team) -> None:
    """Each entry reports the attributes that it would have on NTFS."""
    write(
        team.win.profile / "reparse",
        dict.fromkeys(["junction/secret", "cloud/placeholder", "deduplicated"], "text"),
    )
    team.win.python(Path(__file__).with_name("reparse_points.py").read_text())


def test_a_kill_during_a_download_and_during_an_update_loses_nothing(team: Team, tmp_path: Path) -> None:
    ana, win = team.ana, team.win
    big = random_file(tmp_path / "big.bin", 24 << 20)
    ana.answer("share", str(big), "--group", "crew")
    win.answer("config", "limit_download", "1M")
    with win.start(win.installation / "bin/trimaran.exe", "get", "crew/big.bin"):
        wait_until(
            lambda: any(
                row["name"] == "big.bin" and row["done_bytes"] for row in win.answer("transfer", "list")
            ),
            WAIT_SECONDS,
            "some data has arrived",
        )
        team.kill_daemon()
    win.answer("config", "limit_download", "0")
    win.answer("get", "crew/big.bin")
    assert (win.profile / "big.bin").read_bytes() == big.read_bytes()

    anas, wins = team.synced("update", {f"{number}.txt": f"old {number}" for number in range(400)})
    write(anas, new := {f"{number}.txt": f"new {number}" for number in range(400)})
    wait_until(
        lambda: any(text.startswith(b"new") for text in read(wins).values()), WAIT_SECONDS, "the update"
    )
    team.kill_daemon()
    assert all(text.endswith(name.removesuffix(".txt").encode()) for name, text in read(wins).items())
    win.answer("start")
    until_equal(anas, wins)
    assert read(anas) == {name: text.encode() for name, text in new.items()}


def test_two_thousand_files_and_long_paths_sync_both_ways(team: Team) -> None:
    files = {f"{number % 40}/{number}.txt": f"text {number}" for number in range(2000)}
    anas, wins = team.synced("many", files | {"/".join(["long name " * 9 + "x"] * 6): "deep"})
    team.win.python("import shutil; shutil.copytree('many/7', 'many/copy', copy_function=shutil.copyfile)")
    team.win.python("import shutil; shutil.rmtree('many/8')")
    until_equal(anas, wins)
    assert len(read(anas)) == 2001


async def test_a_team_starts_on_windows_in_the_web_ui(team: Team, tmp_path: Path) -> None:
    win = team.win
    founder = ("--home", "founder")
    files = write(win.profile / "Campaign", {"brief.txt": "first"})
    ben = person_on(team.internet, "ben", team.ana.host)
    async with running_browser(tmp_path, win.host) as browser:
        page = await browser.open(win.answer("ui", "--print", *founder)["address"])
        await start_team(page, "wanda", "studio")
        await share_folder(page, files)
        ben.answer("join", await create_invite(page), "--name", "ben")
        ben.answer("sync", "add", "studio/Campaign", str(tmp_path / "bens"))
        await arrives(tmp_path / "bens/brief.txt", "first")
        write(tmp_path / "bens", {"brief.txt": "Ben's edit"})
        await arrives(files / "brief.txt", "Ben's edit")
        await page.get_by_role("link", name="Campaign").click()
        await click(page, "Actions for brief.txt")
        await page.get_by_role("menuitem", name="Rename").click()
        await page.get_by_label("New name").fill("plan.txt")
        await click(page, "Rename")
        await arrives(tmp_path / "bens/plan.txt", "Ben's edit")

    # The welcome page has enabled the start at login. Its command resumes the tracker and the folder.
    login = win.python("""
import winreg; from trimaran.system.windows.autostart import RUN_KEY
print(winreg.EnumValue(winreg.OpenKey(winreg.HKEY_CURRENT_USER, RUN_KEY), 0)[1])
""")
    pid = int((win.profile / "founder/lock").read_text())
    win.python(f"from trimaran.system import processes; processes.kill({pid})")
    write(files, {"plan.txt": "after a crash"})
    win.python(f"import subprocess; subprocess.run({login.strip()!r}, check=True)")
    await arrives(tmp_path / "bens/plan.txt", "after a crash")
    # The firewall has a rule for each executable. The login runs `pythonw.exe`, but its daemon and tracker must not.
    assert "pythonw.exe" in login and set(team.running_pythons()) == {"python.exe"}
    win.answer("stop", *founder)
    assert "Traceback" not in (win.profile / "founder/peer.log").read_text()


def test_the_menu_works_and_other_features_have_a_clear_error(team: Team) -> None:
    for command in (
        "demo",
        "replica add crew",
        "get magnet:?xt=urn:btih:" + "0" * 40,
        "sync add crew hooked --exec x",
    ):
        result = team.win.run(*command.split())
        assert result.returncode == 2 and "not available on Windows" in result.stderr, result.stderr
    with team.win.start(team.win.installation / "bin/trimaran.exe") as menu:
        assert "Download" in menu.communicate(b"q\n")[0].decode()
    assert team.win.answer("report", "--output", "report.txt")


def test_an_upgrade_that_cannot_move_the_old_program_starts_it_again(team: Team) -> None:
    win = team.win
    anas, wins = team.synced("in-use", {"file": "first"})
    win.answer("start")
    marker = write(win.installation / "python", {"old-release.txt": ""}) / "old-release.txt"
    # A terminal's working directory cannot be renamed. The installer moves `python` first, so it has to undo that.
    script = f"cd /d {win.path(win.installation / 'bin')} && echo ready && pause"
    with win.start("cmd", "/c", script) as terminal:
        assert terminal.stdout is not None and terminal.stdout.readline().startswith(b"ready")
        assert win.execute(team.installer, "/S").returncode == 2
    assert marker.exists() and {path.name for path in win.installation.iterdir()} == INSTALLED_NAMES
    write(anas, {"file": "after the failed upgrade"})
    until_equal(anas, wins)  # No command has run since.


def test_an_interrupted_upgrade_keeps_the_old_program_and_can_be_repeated(team: Team) -> None:
    win = team.win
    win.answer("start")
    pid, extracted = (win.home / "lock").read_text(), win.installation / "program.new"
    with win.start(team.installer, "/S") as installer:
        wait_until(lambda: paths_below(extracted, "*.py"), WAIT_SECONDS, "the first new files")
        installer.kill()
    win.answer("group", "list")
    assert (win.home / "lock").read_text() == pid

    # This is the state after a kill between the renames.
    win.answer("stop")
    (win.installation / "program.old").mkdir()
    (win.installation / "python").rename(win.installation / "program.old/python")
    win.install(team.installer)
    assert {path.name for path in win.installation.iterdir()} == INSTALLED_NAMES
    win.answer("group", "list")


def test_the_installer_upgrades_a_running_device_and_uninstalls_only_the_program(team: Team) -> None:
    win = team.win
    anas, wins = team.synced("kept", {"file": "first"})
    win.answer("start", "--at-login")
    stale = write(win.installation / "python", {"of-the-old-release.py": ""}) / "of-the-old-release.py"
    win.install(team.installer)
    write(anas, {"file": "after the upgrade"})
    until_equal(anas, wins)  # No command has run since.

    def registry() -> str:
        return "".join(
            win.execute("reg", "query", f"HKCU\\{key}", "/s").stdout
            for key in ("Environment", "Software\\Microsoft\\Windows\\CurrentVersion")
        )

    assert not stale.exists() and registry().count("Trimaran\\bin") == 1 and "pythonw.exe" in registry()
    assert paths_below(win.profile, "Trimaran.lnk")
    assert not paths_below(win.installation, "ucrtbase.dll") and paths_below(
        win.installation / "licenses/openssl"
    )

    write(win.installation, {"program.new/python/leftover": "", "program.old/python/leftover": ""})
    win.execute(win.installation / "uninstall.exe", "/S")
    wait_until(lambda: not win.installation.exists(), WAIT_SECONDS, "the program is gone")
    assert "Programs\\Trimaran" not in registry() and not paths_below(win.profile, "Trimaran.lnk")
    assert read(wins) == read(anas) and (win.home / "peer.key").exists()
