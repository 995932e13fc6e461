"""Peers behind real NAT routers connect by relay, or through a forwarded port."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from testkit.cli_users import Person, first_json_output
from testkit.network.routers import (
    OUTSIDE,
    behind,
    forwards_a_port,
    port_mapping_service,
    received_from_outside,
)
from testkit.network_namespaces import Host, Unavailable, limited
from testkit.processes import wait_until

pytestmark = pytest.mark.slow

UPLINK_BYTES_PER_SECOND = 5_000_000


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def two_homes(stack: ExitStack, protocol: str, folder: Path) -> tuple[Host, Host, Person, Person]:
    """Return a public host, Ana's router, and Ana and Ben, each behind a router."""
    try:
        routers, public = stack.enter_context(limited([UPLINK_BYTES_PER_SECOND] * 2, network=OUTSIDE))
        anas, bens = (stack.enter_context(behind(router, f"192.168.{n}")) for n, router in enumerate(routers))
        stack.enter_context(port_mapping_service(routers[0], protocol, folder))
    except Unavailable as reason:
        pytest.skip(str(reason))
    return public, routers[0], Person(folder / "ana", host=anas), Person(folder / "ben", host=bens)


# CI covers the relay and a forwarded port in the test of two homes without a server.
@pytest.mark.long
def test_file_is_transferred_by_hole_punching_and_then_through_a_forwarded_port(
    stack: ExitStack, tmp_path: Path
) -> None:
    public, router, ana, ben = two_homes(stack, "natpmp", tmp_path)
    server, data = Person(tmp_path / "server", host=public), str(tmp_path / "n1")
    http, raft = f"{public.address}:7000", f"{public.address}:7100"
    server.answer("tracker", "init", "--node-id", "n1", "--http", http, "--raft", raft, "--data-dir", data)
    stack.callback((tracker := server.start("tracker", "run", "--data-dir", data)).kill)
    first_json_output(tracker)
    cho = Person(tmp_path / "cho", host=ana.host)
    ana.variables["TRIMARAN_INVITE"] = server.answer("invite", "create", "--account")["link"]
    for person, command in ((ana, "register"), (ben, "login"), (cho, "login")):
        done = person.run(
            command,
            "ana",
            "--trackers",
            http,
            "--ca",
            f"{data}/ca.pem",
            "--password-stdin",
            stdin="long enough",
        )
        assert done.returncode == 0, done.stderr
    stack.callback(ana.run, "stop")

    def transfer(name: str, path: str) -> None:
        (tmp_path / name).write_bytes(os.urandom(20_000_000))
        ana.answer("share", str(tmp_path / name), "--group", "crew")
        (source,) = ben.answer("get", f"crew/{name}", "-o", str(tmp_path / "copy"))["sources"]
        assert source["path"] == path
        assert (tmp_path / "copy" / name).read_bytes() == (tmp_path / name).read_bytes()

    ana.answer("start")
    transfer("first", "punched")
    assert not forwards_a_port(router), "a port is opened only on request"
    ana.answer("stop")
    ana.answer("start", "--map-port")
    transfer("second", "direct")

    # Between peers behind the same router, the file does not cross the uplink.
    before = received_from_outside(router)
    nearby = cho.answer("get", "crew/second", "-o", str(tmp_path / "nearby"))
    assert received_from_outside(router) - before < nearby["size_bytes"] / 2
    ana.answer("stop")
    assert not forwards_a_port(router)


def test_send_opens_a_port_by_upnp_and_closes_it(stack: ExitStack, tmp_path: Path) -> None:
    _, router, ana, ben = two_homes(stack, "upnp", tmp_path)
    (tmp_path / "film").write_bytes(os.urandom(100_000))
    stack.callback((sender := ana.start("send", str(tmp_path / "film"), "--map-port")).kill)
    link = first_json_output(sender)["link"]
    assert forwards_a_port(router), sender.output()
    assert ben.answer("get", link, "-o", str(tmp_path / "copy"))["verified"]
    assert sender.stop() == 0
    assert not forwards_a_port(router)


def test_status_says_that_the_router_opens_no_port_for_the_tracker(stack: ExitStack, tmp_path: Path) -> None:
    *_, ben = two_homes(stack, "natpmp", tmp_path)
    stack.callback(ben.run, "stop")
    said = ben.run("start", "--name", "ben", "--map-port").stdout
    log = Path(said.partition("The reason is in ")[2].splitlines()[0])
    wait_until(lambda: "trimaran.peer.router" in log.read_text(), 30, "the named log has the reason")
    assert "forwards no port to it" in ben.answer("status")["own_tracker"]


def test_two_homes_need_no_server_if_one_router_opens_ports(stack: ExitStack, tmp_path: Path) -> None:
    _, router, ana, ben = two_homes(stack, "natpmp", tmp_path)
    for person, name in ((ana, "anas"), (ben, "bens")):
        stack.callback(person.run, "stop")
        (tmp_path / name).write_bytes(os.urandom(500_000))
    said = ana.run("start", "--name", "ana", "--map-port").stdout
    assert f"reach the tracker at https://{router.address}:" in said
    ana.answer("share", str(tmp_path / "anas"), "--group", "crew")
    ben.answer("join", ana.answer("invite", "create", "crew")["link"], "--name", "ben")
    assert ben.answer("get", "crew/anas", "-o", str(tmp_path / "at-ben"))["verified"]

    # Ben's router opens no port, so Ana's tracker is his relay.
    ben.answer("share", str(tmp_path / "bens"), "--group", "crew")
    assert ana.answer("get", "crew/bens", "-o", str(tmp_path / "at-ana"))["verified"]

    ana.answer("stop")
    assert not forwards_a_port(router)
    ana.answer("start")
    assert len(ben.answer("ls", "crew")) == 2
