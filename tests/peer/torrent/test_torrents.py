"""`get` for magnet links and torrent files, which aria2 seeds."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import orjson
import pytest

from peer.paths import staging_name
from testkit.cli_users import Person, install_startup_code
from testkit.files import paths_below
from testkit.forked_cli import fork_or_spawn
from testkit.peers.devices import Devices
from testkit.processes import wait_until
from testkit.torrents import Aria2, missing
from testkit.waiting import until
from trimaran.errors import DeniedError
from trimaran.home import lock_holder
from trimaran_cli.commands.files.get import get as get_command
from trimaran_cli.common_options import CommonOptions

needs_libtorrent = pytest.mark.skipif(bool(missing()), reason=missing())

FOLDER = "Törn 100 %"
FILM = "film.mkv"
STARTUP_FILE = ".zshenv"
FILM_BYTES = 24_000_000


@pytest.fixture(scope="module")
def seeder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Aria2]:
    folder = tmp_path_factory.mktemp("aria2") / "files"
    (folder / FOLDER / "sub").mkdir(parents=True)
    (folder / FOLDER / "a ü %41.bin").write_bytes(os.urandom(300_000))
    (folder / FOLDER / "sub" / "empty").touch()
    (folder / FILM).write_bytes(os.urandom(FILM_BYTES))
    (folder / STARTUP_FILE).write_text("evil")
    aria2 = Aria2(folder, FOLDER, FILM, STARTUP_FILE)
    yield aria2
    aria2.stop()


@pytest.fixture
def partial_seeder(seeder: Aria2, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Aria2]:
    """A peer that has only the first half of the film."""
    folder = tmp_path_factory.mktemp("partial")
    shutil.copy(seeder.folder / FILM, folder)
    aria2 = Aria2(folder, FILM, size_bytes_max=FILM_BYTES // 2)
    yield aria2
    aria2.stop()


def contents(folder: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(folder)): path.read_bytes() for path in paths_below(folder) if path.is_file()
    }


@needs_libtorrent
async def test_a_magnet_download_is_shared_with_a_group_and_reaches_another_member(
    seeder: Aria2, devices: Devices, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.stop()
    settings = ana.settings
    common = CommonOptions(
        home=str(settings.home), trackers=",".join(settings.trackers), ca=str(settings.ca), json=True
    )
    magnet, downloads = seeder.seeded[FOLDER].magnet, tmp_path / "downloads"
    with pytest.raises(DeniedError):  # This fails before anything is downloaded.
        await asyncio.to_thread(get_command, magnet, group="no-such-group", output=downloads, common=common)
    await asyncio.to_thread(get_command, magnet, group="boats", output=downloads, common=common)
    answer = orjson.loads(capfd.readouterr().out)
    assert (answer["group"], answer["name"], answer["verified"]) == ("boats", FOLDER, True)

    # It is there already, so it is only verified.
    await asyncio.to_thread(
        Person(settings.home).answer,
        *("get", magnet, "--group", "boats", "--output", str(downloads), "--seed"),
        *("--trackers", common.trackers, "--ca", common.ca),
    )
    await ben.get(f"boats/{FOLDER}", tmp_path / "bens")
    assert contents(tmp_path / "bens" / FOLDER) == contents(seeder.folder / FOLDER)


@needs_libtorrent
async def test_an_interrupted_download_resumes(seeder: Aria2, partial_seeder: Aria2, tmp_path: Path) -> None:
    """This needs neither an account nor trackers."""
    person = Person(tmp_path / "home")
    command = [sys.executable, "-m", "trimaran", "get", partial_seeder.seeded[FILM].magnet, "--json"]
    with fork_or_spawn(command, cwd=tmp_path, env=person.environment) as first:

        def has_begun() -> bool:
            return any(path.stat().st_blocks > 8000 for path in tmp_path.glob(f".trimaran-*.part/{FILM}"))

        await until(has_begun, 30, "some pieces have arrived")
        first.send_signal(signal.SIGINT)
        assert first.wait(20) == 130
    assert not (tmp_path / FILM).exists()

    done = person.answer("get", seeder.seeded[FILM].magnet)
    assert 0 < done["received_bytes"] < FILM_BYTES
    assert (tmp_path / FILM).read_bytes() == (seeder.folder / FILM).read_bytes()
    assert not list(tmp_path.glob(".trimaran-*"))


@needs_libtorrent
def test_the_download_limit_applies_to_peers_on_the_local_network(seeder: Aria2, tmp_path: Path) -> None:
    done = Person(tmp_path / "home").answer("get", seeder.seeded[FILM].magnet, "--limit-download", "3M")
    # The limit allows a burst of three seconds. A slow machine only lowers the rate.
    assert done["received_bytes"] <= 3 * 2**20 * (done["seconds"] + 3)


@needs_libtorrent
@pytest.mark.parametrize("selection", ["1", pytest.param("99", id="no file", marks=pytest.mark.long)])
def test_a_link_that_selects_files_gets_the_whole_torrent(
    seeder: Aria2, tmp_path: Path, selection: str
) -> None:
    magnet = f"{seeder.seeded[FOLDER].magnet}&so={selection}"  # See BEP 53.
    Person(tmp_path / "home").answer("get", magnet, "--output", "new")
    assert contents(tmp_path / "new" / FOLDER) == contents(seeder.folder / FOLDER)


@needs_libtorrent
def test_existing_files_are_preserved(seeder: Aria2, tmp_path: Path) -> None:
    person = Person(tmp_path / "home")
    (tmp_path / FILM).write_bytes(b"mine")
    torrent = seeder.seeded[FILM].torrent
    assert person.rejection("get", str(torrent))[0] == 5
    (tmp_path / FILM).write_bytes(bytes(FILM_BYTES))
    assert person.rejection("get", str(torrent))[0] == 5
    assert (tmp_path / FILM).read_bytes() == bytes(FILM_BYTES)

    (tmp_path / "x.torrent").write_bytes(b"d4:infoe")
    assert person.rejection("get", "x.torrent")[0] == 2
    assert person.rejection("get", "magnet:?xt=urn:btih:" + 40 * "0")[0] == 2
    assert person.rejection("get", "./missing/x.torrent")[0] == 3


@needs_libtorrent
def test_an_unsafe_name_is_downloaded_only_into_a_folder_of_its_own(seeder: Aria2, tmp_path: Path) -> None:
    person = Person(tmp_path / "home")
    (tmp_path / "notes").write_text("mine")
    magnet = f"{seeder.seeded[STARTUP_FILE].magnet}&dn=debian.iso"
    assert "unsafe" in person.rejection("get", magnet)[1]
    assert not list(tmp_path.glob(".*"))

    person.answer("get", magnet, "--output", "new")
    assert contents(tmp_path / "new") == {STARTUP_FILE: b"evil"}


def test_without_libtorrent_the_command_says_how_to_install_it(tmp_path: Path) -> None:
    variables = install_startup_code(tmp_path, 'import sys\nsys.modules["uv"] = None\n')
    root = Path(__file__).parents[3]
    done = Person(tmp_path / "home", variables=variables).run("get", "magnet:?xt=urn:btih:" + 40 * "0")
    assert done.returncode == 2
    assert f'{root}[torrent]"' in done.stderr


@needs_libtorrent
def test_a_failed_installation_of_libtorrent_is_named(tmp_path: Path) -> None:
    variables = {"UV_CACHE_DIR": str(tmp_path / "cache"), "UV_OFFLINE": "1"}
    code, message = Person(tmp_path / "home", variables=variables).rejection("get", "x.torrent")
    assert (code, message) == (7, "libtorrent could not be installed.")


@needs_libtorrent
@pytest.mark.parametrize(
    "setting", ["UV_PYTHON", "UV_NO_CACHE", "UV_FROZEN", "UV_CONFIG_FILE", "XDG_CONFIG_HOME"]
)
def test_settings_of_uv_for_other_projects_have_no_effect(
    seeder: Aria2, tmp_path: Path, setting: str
) -> None:
    (tmp_path / "uv").mkdir()
    (tmp_path / "uv/uv.toml").write_text('required-version = "<0.1"')
    paths = {
        "UV_PYTHON": sys.executable,
        "UV_CONFIG_FILE": tmp_path / "uv/uv.toml",
        "XDG_CONFIG_HOME": tmp_path,
    }
    person = Person(tmp_path / "home", variables={setting: str(paths.get(setting, 1))})
    person.answer("get", seeder.seeded[FOLDER].magnet, "--output", "new")
    assert contents(tmp_path / "new" / FOLDER) == contents(seeder.folder / FOLDER)


@needs_libtorrent
@pytest.mark.skipif(sys.platform == "win32", reason="optional: Windows has no named pipes in folders")
def test_a_named_pipe_is_no_torrent_file(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "x.torrent")
    assert "not a regular file" in Person(tmp_path / "home").rejection("get", "x.torrent")[1]


@needs_libtorrent
@pytest.mark.skipif(sys.platform != "linux", reason="optional: the process is found through /proc")
@pytest.mark.parametrize("victim", ["libtorrent", "daemon"])
def test_libtorrent_and_the_daemon_notice_each_others_end(
    partial_seeder: Aria2, tmp_path: Path, victim: str
) -> None:
    person = Person(tmp_path / "home")
    getting = person.start("get", partial_seeder.seeded[FILM].magnet, "--output", str(tmp_path / "films"))
    try:
        wait_until(lambda: any(tmp_path.glob(f"films/*.part/{FILM}")), 60, "the download begins", [getting])
        daemon = lock_holder(person.home).pid
        (child,) = " ".join(
            path.read_text() for path in Path(f"/proc/{daemon}/task").glob("*/children")
        ).split()
        os.kill(int(child) if victim == "libtorrent" else daemon, signal.SIGKILL)
        if victim == "libtorrent":
            wait_until(lambda: "torrent-process-ended" in getting.output(), 60, "the command says why")
        wait_until(lambda: not Path(f"/proc/{child}/exe").exists(), 60, "libtorrent has ended")
    finally:
        getting.kill()


@needs_libtorrent
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_a_hidden_folder_of_another_user_is_rejected(seeder: Aria2, tmp_path: Path) -> None:
    magnet = seeder.seeded[FILM].magnet
    info_hash = magnet.partition("btih:")[2][:40].lower()
    (part := tmp_path / staging_name(info_hash)).mkdir()
    (tmp_path / ".bashrc").write_bytes(b"mine")
    (part / FILM).symlink_to(tmp_path / ".bashrc")
    os.chown(part, 65534, 65534)
    assert "another user" in Person(tmp_path / "home").rejection("get", magnet)[1]
    assert (tmp_path / ".bashrc").read_bytes() == b"mine"
