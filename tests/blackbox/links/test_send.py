"""Send links: `trimaran send` and `trimaran get LINK`, without accounts or trackers."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from peer.send_links.link import parse_send_link
from testkit.cli_users import Person, first_json_output
from testkit.network_namespaces import LOOPBACK, hosts_or_loopback
from testkit.processes import Process, wait_until
from testkit.torrents import private_dht
from trimaran.bencoding import bdecode


@pytest.mark.ci_cases("2-dht")
@pytest.mark.parametrize("way", ["address", "lan", "dht"])
@pytest.mark.parametrize("recipients", [2, pytest.param(8, marks=pytest.mark.long)])
def test_recipients_get_a_folder_after_the_sender_leaves(way: str, recipients: int, tmp_path: Path) -> None:
    folder = tmp_path / "Für 100% Elise"
    (folder / "sub").mkdir(parents=True)
    (folder / "ü").write_bytes(b"small")
    (folder / "sub/film.mkv").write_bytes(os.urandom(2 << 20))
    with ExitStack() as stack:
        anas, attackers, *hosts = stack.enter_context(hosts_or_loopback(recipients + 2))
        options = []
        if way != "address" and anas is LOOPBACK:
            pytest.skip("this needs network namespaces, so that no packet leaves this machine")
        if way == "dht":
            pytest.importorskip("uv")
            dht, port = stack.enter_context(private_dht(attackers, tmp_path / "dht.log"))
            options = ["--dht-nodes", f"{attackers.address}:{port}"]
        flags = [] if way == "address" else [f"--{way}"]
        sender = Person(tmp_path / "ana", host=anas).start("send", str(folder), *flags, *options)
        stack.callback(sender.kill)
        link = parse_send_link(first_json_output(sender)["link"])
        getters: list[Process] = []

        def get(*words: str) -> None:
            number, text = len(getters), str(replace(link, addresses=()) if flags else link)
            person = Person(tmp_path / f"getter{number}", host=hosts[number])
            getters.append(person.start("get", text, "-o", str(tmp_path / f"copy{number}"), *options, *words))
            stack.callback(getters[-1].kill)

        if flags:  # The other recipients arrive after the sender has left.
            get("--seed")
        else:  # The other recipients are still downloading when the sender leaves.
            for _ in range(recipients - 1):
                get("--limit-download", "250K")
            wait_until(
                lambda: sender.output().count("started downloading") == recipients - 1, 60, "all", [sender]
            )
            get()
            # On a slow machine, the others may finish and exit before this recipient has started.
            wait_until(lambda: '"verified"' in getters[-1].output(), 60, "the fast copy", [sender])
        wait_until(lambda: "finished downloading" in sender.output(), 60, "the first copy", [sender])
        if way == "dht":
            secrets = [
                link.secret,
                bytes.fromhex(link.manifest_id)[:8],
                link.manifest_id[:16].encode(),
                b"Elise",
            ]
            check_what_an_attacker_learns(dht, secrets, [*attackers.prefix, "curl", "-sk", link.addresses[0]])
        assert sender.stop(20, signal.SIGINT) == 0
        while len(getters) < recipients:
            get()
        wait_until(lambda: not any(process.is_alive for process in getters[len(flags) :]), 90, "all copies")
        for number, getter in enumerate(getters):
            assert getter.stop() == 0, getter.output()
            subprocess.run(["diff", "-r", folder, tmp_path / f"copy{number}" / folder.name], check=True)


def check_what_an_attacker_learns(dht: Process, secrets: list[bytes], probe_command: list[str]) -> None:
    """Check what an attacker learns who controls every DHT node, and connects to the address that the sender announced."""
    packets = [bytes.fromhex(line) for line in dht.output().split("\n")[1:-1]]
    assert not [secret for secret in secrets for packet in packets if secret in packet]
    queries = [message[b"a"] for message in map(bdecode, packets) if message.get(b"ro")]
    assert {name for query in queries for name in query} == {b"id", b"info_hash", b"port", b"token"}
    answer = subprocess.run(probe_command, capture_output=True, timeout=30)
    assert answer.returncode in (35, 52, 55, 56), "TLS ends the connection"
    assert not answer.stdout


def test_send_exits_when_the_link_expires(tmp_path: Path) -> None:
    (tmp_path / "note").write_text("soon gone")
    assert (
        Person(tmp_path / "ana").answer("send", str(tmp_path / "note"), "--expires", "1s")["size_bytes"] == 9
    )
