"""Who may notify a peer of a tracker's new address, and how an invite is displayed."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from aiohttp import web

from cluster.api import certificates
from cluster.api.invite_links import parse_invite_link
from cluster.client.address_updates import TrackerUrls, call_daemon
from cluster.client.client import TrackerClient
from cluster.node.certificates.authority import load_cluster_authority
from cluster.node.data_folder import DataFolder
from peer.home.home import load_cluster
from testkit.cli_users import Person
from testkit.waiting import until

Credential = tuple[Path, Path]  # a certificate and its key
ELSEWHERE = "https://127.0.0.66:9"


@pytest.fixture(scope="module")
def ben(ana: Person, person: Callable[[str], Person]) -> Person:
    ana.answer("group", "create", "crew")
    assert "No other member has contacted" in ana.run("status").stdout
    ben = person("ben")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    return ben


@pytest.fixture
def credentials(ana: Person, tmp_path: Path) -> dict[str, Credential]:
    node, key = DataFolder(ana.home / "tracker"), certificates.new_key()
    # A removed node has the CA key, so it can use any name.
    removed = tmp_path / "removed.pem", tmp_path / "removed.key"
    request = certificates.make_csr(key, "n1")
    removed[0].write_text(load_cluster_authority(node).issue_node(request, "n1", ["127.0.0.1"]))
    removed[1].write_bytes(certificates.key_pem(key))
    return {
        "node": (node.certificate, node.key),
        "removed node": removed,
        "operator": (node.operator, node.operator_key),
        "peer": (ana.home / "peer.pem", ana.home / "peer.key"),
    }


@asynccontextmanager
async def fake_tracker(ana: Person, credential: Credential) -> AsyncIterator[str]:
    """Yield the URL of a server with this certificate that reports the tracker's address as `ELSEWHERE`."""
    cluster = load_cluster(ana.home)
    assert cluster is not None
    async with TrackerClient(cluster.trackers, ca=ana.home / "ca.pem") as client:
        status = msgspec.structs.replace(await client.status(), addresses=[ELSEWHERE])

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(body=msgspec.json.encode(status), content_type="application/json")

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*credential)
    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.9", 0, ssl_context=tls).start()
        yield f"https://127.0.0.9:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def notify(ben: Person, credential: Credential, url: str) -> list[str] | None:
    status = ben.answer("status")
    tls = certificates.peer_client_context(ben.home / "ca.pem", *credential)
    address = f"https://127.0.0.1:{status['listen'].rpartition(':')[2]}"
    return await call_daemon(tls, status["peer_id"], [address], TrackerUrls([url]))


async def test_only_a_current_node_can_announce_a_move(
    ana: Person, ben: Person, credentials: dict[str, Credential]
) -> None:
    node = credentials.pop("node")
    async with fake_tracker(ana, node) as real:
        for who, credential in credentials.items():
            assert await notify(ben, credential, real) is None, f"a {who} announces the move"
            async with fake_tracker(ana, credential) as impostor:
                assert await notify(ben, node, impostor) is None, f"a {who} answers at the new address"
        known = await notify(ben, node, real)
    assert known is not None
    assert ELSEWHERE in known and real not in known, "only what the node itself names is kept"
    assert await notify(ben, node, real) is None, "a repeated announcement is ignored"


@pytest.mark.parametrize(("rows", "has_code"), [(24, False), (50, True)])
def test_qr_code_never_scrolls_the_invite_off_screen(
    ana: Person, ben: Person, rows: int, has_code: bool
) -> None:
    at_terminal = Person(ana.home, variables={"COLUMNS": "80", "LINES": str(rows)})
    shown = at_terminal.on_terminal("invite", "create", "crew")
    assert ("█" in shown) is has_code
    assert sum(len(line) // 80 + 1 for line in shown.splitlines()) < rows
    assert parse_invite_link(next(word for word in shown.split() if "trimaran-join:" in word))


async def test_tracker_on_a_different_machine_waits_for_a_member_to_connect(ana: Person, ben: Person) -> None:
    ben.answer("stop")
    ana.answer("stop")
    copy = Person(ana.home, variables={"TRIMARAN_MACHINE": "another"})
    copy.answer("start")
    assert "does not contact members" in copy.answer("status")["own_tracker"]
    ben.answer("start")
    await until(lambda: not DataFolder(ana.home / "tracker").new_device_marker.exists())
    assert copy.answer("status")["own_tracker"].startswith("Members last contacted")
