"""A group goes on after its cluster is lost, without the member who was removed before."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from rig import Person, Process, running_cluster, wait_for

from cluster.api import certificates
from peer.trackerless.fallback import load_fallback
from peer.trackerless.keys import FileLinkKeys
from testkit.ports import free_ports
from trimaran.errors import TrimaranError

pytestmark = pytest.mark.slow


def secret_of(person: Person) -> bytes:
    """The fallback secret, once the person's home has saved it together with the group's files."""
    with suppress(TrimaranError):
        home, known = load_fallback(person.home, person.name, "crew")
        return home.secret if len(known.files) == 2 and known.addresses else b""
    return b""


def is_let_in(person: Person, address: str) -> bool:
    """Whether a peer answers at all to a certificate that is made with the person's secret."""
    key, file = certificates.new_key(), person.home / "own.pem"
    issued = FileLinkKeys(secret_of(person)).authority.certify(
        certificates.peer_request(key), certificates.peer_id_of_key(key.public_key())
    )
    file.write_bytes(issued.pem.encode() + certificates.key_pem(key))
    return (
        subprocess.run(["curl", "-sk", "--cert", file, f"https://{address}/"], capture_output=True).returncode
        == 0
    )


def test_members_exchange_files_without_their_cluster(tmp_path: Path) -> None:
    for name in ("note", "thesis"):
        (tmp_path / name).write_bytes(os.urandom(500_000))
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    with running_cluster(tmp_path) as cluster:
        ana, ben, cho = people = [
            Person(cluster.options, tmp_path / name, name) for name in ("ana", "ben", "cho")
        ]
        try:
            ana.ok("register", "ana")
            ana.peer = Process(["peer", "run", "--listen", listen], ana.environment)
            for name in ("note", "thesis"):
                ana.ok("share", str(tmp_path / name), "--group", "crew")
            for person in (ben, cho):
                person.ok("register", person.name)
                person.ok("group", "join", "crew")
                ana.ok("group", "accept", "crew", person.name)
                person.start_peer()
                person.ok("get", "crew/note", "-o", f"{person.home}-files")
            assert ana.refused(4, "group", "serve", "crew")["code"] == "no-fallback"
            ben.refused(4, "group", "fallback", "crew", "on")
            ana.ok("group", "fallback", "crew", "on")
            first = wait_for(lambda: secret_of(cho), "the secret")
            cho.stop_peer()
            ana.ok("group", "kick", "crew", "cho")
            wait_for(lambda: secret_of(ana) == secret_of(ben) not in (b"", first), "a new secret")
            assert ana.refused(5, "group", "serve", "crew")["code"] == "trackers-work"
        finally:
            for person in people:
                person.stop_peer()

    serving = Process(["group", "serve", "crew", "--listen", listen], ana.environment)
    try:
        ben.ok("get", "crew/thesis", "--without-trackers", "-o", str(tmp_path / "copy"))
        assert (tmp_path / "copy/thesis").read_bytes() == (tmp_path / "thesis").read_bytes()
        assert is_let_in(ben, listen)
        assert not is_let_in(cho, listen)
    finally:
        assert serving.stop() == 0
