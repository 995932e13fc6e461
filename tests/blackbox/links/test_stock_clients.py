"""Public links work with third-party HTTP and BitTorrent clients."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

import pytest

from testkit.cli_users import Person
from testkit.network.libtorrent_python import missing_libtorrent
from testkit.network.ports import free_base_port, free_ports
from testkit.network_namespaces import LOOPBACK, Host, hosts_or_loopback
from testkit.processes import Process, wait_until

pytestmark = pytest.mark.slow

FILE, FOLDER = "film ü 100%.bin", "Für 50% Elise"
CONTENT = {name: os.urandom(700_001) for name in (FILE, f"{FOLDER}/a ü%20.bin", f"{FOLDER}/in ü/50% off")}
ARIA2 = ("aria2c", "--no-conf", "--seed-time=0", "--enable-dht=false")


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[Host]]:
    with hosts_or_loopback(2) as made:
        yield made


@pytest.fixture(scope="module")
def ana(hosts: list[Host], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Person]:
    """A user who shares the file and the folder under names that differ from those on disk."""
    folder = tmp_path_factory.mktemp("ana")
    ana = Person(folder / "home", host=hosts[0])
    ana.answer("start", "--name", "ana", "--listen", "0.0.0.0:0", "--base-port", str(free_base_port(1)))
    try:
        for name, content in CONTENT.items():
            (folder / f"my {name}").parent.mkdir(parents=True, exist_ok=True)
            (folder / f"my {name}").write_bytes(content)
        for name in (FILE, FOLDER):
            ana.answer("share", f"my {name}", "--name", name, "--group", "crew")
        ana.answer("group", "config", "crew", "public_links", "true")
        yield ana
    finally:
        ana.run("stop")


@pytest.fixture(scope="module")
def links(ana: Person) -> list[dict[str, str]]:
    return [
        ana.answer("link", "create", f"crew/{name}", "--torrent", f"{name}.torrent")
        for name in (FILE, FOLDER)
    ]


def command_of(client: str, torrent: str, target: Path) -> list[str]:
    port, web_port = free_ports(2)
    profile = f"{target}-{port}"
    if client == "libtorrent":
        if reason := missing_libtorrent():
            pytest.skip(reason)
        return [sys.executable, "-m", "trimaran", "get", torrent, "-o", str(target), "--home", profile]
    if client == "qbittorrent":
        settings = Path(profile, "qBittorrent/config/qBittorrent.conf")
        settings.parent.mkdir(parents=True)
        settings.write_text(
            "[LegalNotice]\nAccepted=true\n[BitTorrent]\nSession\\DHTEnabled=false\n[Preferences]\nConnection\\ResolvePeerCountries=false\n"
        )
        return [
            "qbittorrent-nox",
            f"--profile={profile}",
            f"--webui-port={web_port}",
            f"--save-path={target}",
            torrent,
        ]
    if client == "transmission":
        Path(profile).mkdir()
        Path(profile, "settings.json").write_text('{"dht-enabled": false}')
        return ["transmission-cli", "-M", "-p", str(port), "-g", profile, "-w", str(target), torrent]
    return [*ARIA2, f"--dir={target}", torrent]


def fetch(commands: list[list[str]], host: Host, target: Path) -> None:
    """Run the commands until `target` has all files with the right bytes."""
    if not shutil.which(commands[0][0]):
        pytest.skip(f"{commands[0][0]} is not installed")

    def is_complete() -> bool:
        return all(
            (target / name).exists() and (target / name).read_bytes() == data
            for name, data in CONTENT.items()
        )

    with ExitStack() as stack:
        for command in commands:
            environment = os.environ | {"LC_ALL": "C.UTF-8"}
            stack.callback(
                Process(command, target.with_suffix(".log"), prefix=host.prefix, environment=environment).kill
            )
        wait_until(is_complete, 60, "all files")


def test_curl(links: list[dict[str, str]], hosts: list[Host], tmp_path: Path) -> None:
    urls = {name: links[name != FILE]["url"] + quote(name.partition("/")[2]) for name in CONTENT}
    commands = [
        ["curl", "--create-dirs", "-o", str(tmp_path / "copy" / name), url] for name, url in urls.items()
    ]
    fetch(commands, hosts[1], tmp_path / "copy")


@pytest.mark.parametrize("client", ["aria2", "transmission", "libtorrent", "qbittorrent"])
def test_a_torrent_downloads_from_its_web_seed(
    client: str, links: list[dict[str, str]], hosts: list[Host], tmp_path: Path
) -> None:
    if client == "qbittorrent" and hosts[1] is LOOPBACK:
        pytest.skip("qBittorrent would talk to this machine's network")
    fetch(
        [command_of(client, link["torrent"], tmp_path / "copy") for link in links],
        hosts[1],
        tmp_path / "copy",
    )


def test_torrent_option_never_overwrites_a_file_and_creates_no_link_on_failure(ana: Person) -> None:
    before = len(ana.answer("link", "list"))
    assert ana.rejection("link", "create", f"crew/{FILE}", "--torrent", f"my {FILE}")[0] == 5
    assert len(ana.answer("link", "list")) == before
