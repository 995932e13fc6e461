"""The transport with real sockets and TLS: authentication, resource limits and reconnection."""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import pickle
import resource
import socket
import ssl
import struct
import sys
import textwrap
from asyncio.sslproto import SSLProtocol
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path

import pytest

from cluster.consensus import ConsensusStartError, NodeInfo
from cluster.node.certificates import authority as tls
from cluster.raft.messages import AppendEntries, Message, Probe, SnapshotChunk
from cluster.raft.transport.codec import FRAME_BYTES_MAX, Hello, decode_greeting, encode
from cluster.raft.transport.transport import Route, Transport, TransportLimits
from testkit.network.ports import free_ports
from testkit.trackers.node_credentials import Credentials
from testkit.waiting import until

CLUSTER = "c1"


class Hooks:
    """The hooks of a node in a home, which dials the given routes."""

    is_in_home = True

    def __init__(self, *routes: Route) -> None:
        self.routes = list(routes)
        self.notes: list[tuple[str, bytes]] = []
        self.unknown_keys: list[str] = []

    def attach(self, transport: Transport) -> None:
        pass

    def routes_to(self, node: NodeInfo) -> list[Route]:
        return self.routes

    def on_unknown_node(self, fingerprint: str) -> None:
        self.unknown_keys.append(fingerprint)

    def on_note(self, fingerprint: str, body: bytes) -> None:
        self.notes.append((fingerprint, body))


class Node:
    """A transport that records its events and the messages it receives."""

    def __init__(self, node_id: str, members: dict[str, str], credentials: Credentials) -> None:
        self.node_id = node_id
        self.members = members  # Node ids by fingerprint, shared by all nodes.
        self.credentials = credentials
        self.messages: list[tuple[str, Message]] = []
        self.events: list[str] = []
        self.on_each: Callable[[str, Message], None] | None = None
        self.transport: Transport
        self.hooks: Hooks | None = None

    async def open(self, port: int = 0, cluster_id: str = CLUSTER, **limits: float) -> Node:
        self.transport = Transport(
            self,
            node_id=self.node_id,
            cluster_id=cluster_id,
            listen_host="127.0.0.1",
            listen_port=port,
            server_tls=self.credentials.server(),
            client_tls=self.credentials.client(),
            limits=TransportLimits(**limits),  # type: ignore[arg-type]
            hooks=self.hooks,
        )
        await self.transport.open()
        return self

    @property
    def info(self) -> NodeInfo:
        return NodeInfo(
            self.node_id, f"127.0.0.1:{self.transport.port}", "http://x", self.credentials.fingerprint
        )

    def on_connected(self, node_id: str) -> None:
        self.events.append(f"+{node_id}")

    def on_disconnected(self, node_id: str) -> None:
        self.events.append(f"-{node_id}")

    def on_message(self, node_id: str, message: Message) -> None:
        self.messages.append((node_id, message))
        if self.on_each is not None:
            self.on_each(node_id, message)

    def authorize(self, fingerprint: str) -> str | None:
        return self.members.get(fingerprint)


class World:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.authority = tls.ClusterAuthority.make(CLUSTER)
        self.members: dict[str, str] = {}
        self.nodes: list[Node] = []

    def credentials(self, node_id: str, name: str = "", *, member: bool = True) -> Credentials:
        made = Credentials(self.folder, self.authority, node_id, name)
        if member:
            self.members[made.fingerprint] = node_id
        return made

    async def node(
        self, node_id: str, credentials: Credentials | None = None, **options: float | str
    ) -> Node:
        if credentials is None:
            credentials = self.credentials(node_id)
        node = await Node(node_id, self.members, credentials).open(**options)  # type: ignore[arg-type]
        self.nodes.append(node)
        return node

    async def home(self, node_id: str, hooks: Hooks, *, member: bool = True) -> Node:
        node = Node(node_id, self.members, self.credentials(node_id, member=member))
        node.hooks = hooks
        self.nodes.append(await node.open())
        return node

    async def pair(self, **limits: float) -> tuple[Node, Node]:
        one, two = await self.node("n1", **limits), await self.node("n2", **limits)
        one.transport.dial(two.info)
        await until(lambda: one.transport.connected("n2") and two.transport.connected("n1"))
        return one, two


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    made = World(tmp_path)
    yield made
    for node in made.nodes:
        await node.transport.close()


def probe(number: int) -> Probe:
    return Probe(1, number, 0.5)


async def check_alive(one: Node, two: Node, number: int = 4242) -> None:
    """Assert that messages still flow in both directions."""
    await until(lambda: one.transport.connected(two.node_id) and two.transport.connected(one.node_id))
    for sender, receiver in ((one, two), (two, one)):
        assert sender.transport.send(receiver.node_id, probe(number))
        await until(lambda: (sender.node_id, probe(number)) in receiver.messages)  # noqa: B023


async def test_messages_arrive_in_order_both_ways(world: World) -> None:
    one, two = await world.pair()
    for number in range(500):
        assert one.transport.send("n2", probe(number))
        assert two.transport.send("n1", probe(number))
    await until(lambda: len(one.messages) == len(two.messages) == 500)
    assert two.messages == [("n1", probe(number)) for number in range(500)]
    assert one.messages == [("n2", probe(number)) for number in range(500)]
    assert one.events == ["+n2"]
    assert not one.transport.send("n3", probe(1))


async def test_open_connection_ends_when_its_key_is_no_longer_authorized(world: World) -> None:
    one, two = await world.pair()
    del world.members[one.credentials.fingerprint]
    world.credentials("n1", "successor")
    assert one.transport.send("n2", probe(1))
    await until(lambda: "-n1" in two.events)
    assert not two.messages


async def test_simultaneous_dialling_delivers_each_message_once(world: World) -> None:
    one, two = await world.node("n1"), await world.node("n2")
    one.transport.dial(two.info)
    two.transport.dial(one.info)

    def has_settled() -> bool:
        # Greetings that cross can make a node close a connection, which loses what the other still sends on it.
        ones, twos = set(one.transport._hello(two.info).held), set(two.transport._hello(one.info).held)
        return (
            bool(ones)
            and ones == twos
            and not (one.transport.acceptor.pending or two.transport.acceptor.pending)
        )

    await until(has_settled)
    await check_alive(one, two)
    one.messages.clear()
    two.messages.clear()
    for number in range(100):
        assert one.transport.send("n2", probe(number))
        assert two.transport.send("n1", probe(number))
    await until(lambda: len(one.messages) >= 100 and len(two.messages) >= 100)
    assert [message for _, message in one.messages] == [probe(number) for number in range(100)]
    assert [message for _, message in two.messages] == [probe(number) for number in range(100)]


async def test_large_message_is_delivered(world: World) -> None:
    one, two = await world.pair()
    chunk = SnapshotChunk(1, 2, 1, b"", 10**9, bytes(32), 0, os.urandom(FRAME_BYTES_MAX - 1000), 1, 0.0)
    assert one.transport.send("n2", chunk)
    await until(lambda: bool(two.messages))
    assert two.messages == [("n1", chunk)]


async def fails_to_dial(node: Node, node_id: str) -> None:
    """Wait until three attempts have failed."""
    remote = node.transport._remote_nodes[node_id]
    for _ in range(3):
        remote.last_failure = None
        remote.retry_now.set()
        await until(lambda: remote.last_failure is not None)


async def assert_rejected(world: World, intruder: Node, target: Node, node_id: str = "n2") -> None:
    intruder.transport.dial(NodeInfo(node_id, target.info.raft, "http://x", target.info.key_fingerprint))
    await fails_to_dial(intruder, node_id)
    assert not intruder.transport.connected(node_id)
    assert not target.events
    assert not target.messages


async def test_certificate_from_another_ca_is_rejected(world: World) -> None:
    two = await world.node("n2")
    other = World(world.folder / "other")
    other.folder.mkdir()
    credentials = other.credentials("n1")
    credentials.ca.write_text(world.authority.pem)  # The intruder trusts this cluster's CA.
    world.members[credentials.fingerprint] = "n1"  # Even a known key must be rejected.
    await assert_rejected(world, await world.node("n1", credentials), two)


async def test_key_of_a_non_member_is_rejected(world: World) -> None:
    two = await world.node("n2")
    outsider = await world.node("n9", world.credentials("n9", member=False))
    await assert_rejected(world, outsider, two)
    assert "knows no node" in (outsider.transport._remote_nodes["n2"].last_failure or "")


async def test_member_cannot_impersonate_another(world: World) -> None:
    two = await world.node("n2")
    world.credentials("n1")
    await assert_rejected(world, await world.node("n1", world.credentials("n3")), two)


async def test_node_of_another_cluster_is_rejected(world: World) -> None:
    two = await world.node("n2")
    one = await world.node("n1", cluster_id="c2")
    await assert_rejected(world, one, two)
    assert "another cluster" in (one.transport._remote_nodes["n2"].last_failure or "")


async def test_wrong_node_at_an_address_is_detected(world: World) -> None:
    two = await world.node("n2")
    one = await world.node("n1")
    expected = world.credentials("n3").fingerprint
    one.transport.dial(NodeInfo("n3", two.info.raft, "http://x", expected))
    await until(lambda: one.transport._remote_nodes["n3"].last_failure is not None)
    assert "does not have the key of node n3" in (one.transport._remote_nodes["n3"].last_failure or "")
    assert not two.events


async def test_unauthorized_node_is_disconnected_and_cannot_reconnect(world: World) -> None:
    one, two = await world.pair()
    del world.members[one.info.key_fingerprint]
    two.transport.disconnect("n1")
    await until(lambda: not two.transport.connected("n1"))
    await until(lambda: "knows no node" in (one.transport._remote_nodes["n2"].last_failure or ""))
    assert two.events == ["+n1", "-n1"]
    assert not two.transport.send("n1", probe(1))


async def test_authorized_node_can_reconnect_after_a_hang_up(world: World) -> None:
    one, two = await world.pair()
    two.transport.disconnect("n1")
    await until(lambda: two.events == ["+n1", "-n1", "+n1"])
    assert two.transport.send("n1", probe(7))
    await until(lambda: one.messages == [("n2", probe(7))])


def raw(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=5)


async def test_garbage_partial_handshakes_and_port_scans_are_harmless(world: World) -> None:
    one, two = await world.pair(handshake_seconds=0.5)
    port = two.transport.port
    loop = asyncio.get_running_loop()
    client_hello = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        world.nodes[0].credentials.client().wrap_bio(ssl.MemoryBIO(), client_hello).do_handshake()
    hello = client_hello.read()
    for data in (
        b"",
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        os.urandom(5000),
        bytes(100_000),
        struct.pack(">I", 2**30) + b"x" * 1000,
        pickle.dumps(os.system),
        hello[:20],
        hello,
        hello + os.urandom(500),
        b"\x16\x03\x01\xff\xff" + bytes(70_000),
    ):
        for _ in range(10):
            with await loop.run_in_executor(None, raw, port) as outsider, suppress(OSError):
                outsider.sendall(data)
    await until(lambda: not two.transport.acceptor.pending)
    await check_alive(one, two)
    assert one.events == ["+n2"], "the members' connection was not affected"


async def test_partial_handshake_times_out(world: World) -> None:
    two = await world.node("n2", handshake_seconds=0.3)
    reader, writer = await asyncio.open_connection("127.0.0.1", two.transport.port)
    writer.write(b"\x16\x03\x01\x02\x00")
    assert await asyncio.wait_for(reader.read(), 5) == b""
    writer.close()
    await until(lambda: not two.transport.acceptor.pending)


async def test_silent_clients_and_failed_handshakes_hold_no_tls_buffers(world: World) -> None:
    def count_tls_connections() -> int:
        return sum(type(item) is SSLProtocol for item in gc.get_objects())

    transport = (await world.node("n2", handshake_seconds=60)).transport
    gc.collect()
    before = count_tls_connections()
    gc.disable()
    try:
        writers = [(await asyncio.open_connection("127.0.0.1", transport.port))[1] for _ in range(5)]
        await until(lambda: transport.acceptor.pending == len(writers))
        assert count_tls_connections() <= before
        for writer in writers:
            writer.write(b"\x16\x03\x01\x02\x00")
            writer.close()
        await until(lambda: not transport.acceptor.pending and count_tls_connections() <= before)
    finally:
        gc.enable()


async def greet(world: World, two: Node, *frames: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect with a valid member certificate, and send the given frames."""
    credentials = world.credentials("n7")
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", two.transport.port, ssl=credentials.client(), server_hostname=""
    )
    for frame in frames:
        writer.write(frame)
    return reader, writer


async def test_missing_greeting_times_out(world: World) -> None:
    two = await world.node("n2", greeting_seconds=0.3)
    reader, writer = await greet(world, two)
    assert await asyncio.wait_for(reader.read(), 5) == b""
    writer.close()


@pytest.mark.parametrize(
    "frame",
    [
        struct.pack(">I", 2**30),
        struct.pack(">I", 5000) + bytes(5000),
        struct.pack(">I", 20) + bytes(20),
        bytes(encode(probe(1))),
        struct.pack(">I", 60) + pickle.dumps(os.system).ljust(60),
    ],
)
async def test_invalid_greeting_closes_the_connection(world: World, frame: bytes) -> None:
    two = await world.node("n2")
    reader, writer = await greet(world, two, frame)
    with_nothing = await asyncio.wait_for(reader.read(), 5)
    assert with_nothing == b""
    writer.close()
    assert not two.events


@pytest.mark.parametrize(
    "frame",
    [
        struct.pack(">I", 2**30) + b"x" * 100,
        struct.pack(">I", FRAME_BYTES_MAX + 1),
        struct.pack(">I", 0),
        struct.pack(">I", 60) + pickle.dumps(os.system).ljust(60),
        struct.pack(">I", 3) + b"\x93\x02\x01",
    ],
)
async def test_invalid_frame_closes_only_the_senders_connection(world: World, frame: bytes) -> None:
    one, two = await world.pair()
    good = bytes(encode(probe(1)))
    reader, writer = await greet(world, two, bytes(encode(Hello(1, CLUSTER, "n7", "n2", 5, [], True))))
    size = struct.unpack(">I", await reader.readexactly(4))[0]
    assert decode_greeting(await reader.readexactly(size)).node_id == "n2"  # type: ignore[union-attr]
    writer.write(good)
    await until(lambda: ("n7", probe(1)) in two.messages)
    writer.write(frame + good)
    assert await asyncio.wait_for(reader.read(), 5) == b""
    writer.close()
    assert [message for message in two.messages if message[0] == "n7"] == [("n7", probe(1))]
    assert two.events == ["+n1", "+n7", "-n7"]
    await check_alive(one, two)


async def test_gigabyte_of_zeros_is_not_buffered(world: World) -> None:
    one, two = await world.pair()
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    _, writer = await asyncio.open_connection("127.0.0.1", two.transport.port)
    block = bytes(1 << 20)
    try:
        for _ in range(1024):
            writer.write(block)
            await writer.drain()
    except ConnectionError, OSError:
        pass
    writer.close()
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 50_000
    await check_alive(one, two)


async def test_thousand_idle_connections_do_not_block_members(world: World) -> None:
    two = await world.node("n2")
    loop = asyncio.get_running_loop()
    idle: list[socket.socket] = []
    try:
        for _ in range(1000):
            descriptor = socket.socket()
            descriptor.setblocking(False)
            await loop.sock_connect(descriptor, ("127.0.0.1", two.transport.port))
            idle.append(descriptor)
        one = await world.node("n1")
        one.transport.dial(two.info)
        await check_alive(one, two)
        assert two.transport.acceptor.pending <= two.transport.limits.pending_max
        assert two.transport.acceptor.dropped > 800
    finally:
        for descriptor in idle:
            descriptor.close()
    await until(lambda: not two.transport.acceptor.pending)


async def test_send_queue_of_a_slow_reader_is_bounded(world: World) -> None:
    two = await world.node("n2", queue_bytes_max=4 << 20)
    _, writer = await greet(world, two, bytes(encode(Hello(1, CLUSTER, "n7", "n2", 5, [], True))))
    await until(lambda: two.transport.connected("n7"))
    message = AppendEntries(1, 1, 1, 1, [(bytes(1 << 20), 2, 1)], 0.0, 0.0)
    writer.transport.pause_reading()
    sent = 0
    while two.transport.send("n7", message):
        sent += 1
        assert sent < 60, "the queue is unbounded"
        await asyncio.sleep(0)
    assert sent >= 4
    assert two.events == ["+n7", "-n7"]
    writer.transport.abort()


PEER = textwrap.dedent(
    """
    import asyncio, sys
    sys.path[:0] = sys.argv[6:]
    from test_transport import *

    class Given(Credentials):
        def __init__(self, folder):
            self.ca, self.certificate, self.key = folder / "ca.pem", folder / "node.pem", folder / "node.key"
            self.fingerprint = ""

    class Members(dict):
        def get(self, key, default=None):
            return "n1"

    async def main():
        folder, port, peer_port, fingerprint = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4]
        node = await Node("n2", Members(), Given(folder)).open(port)
        node.on_each = lambda sender, message: node.transport.send(sender, message)
        if sys.argv[5] == "dial":
            node.transport.dial(NodeInfo("n1", "127.0.0.1:" + peer_port, "http://x", fingerprint))
        print(node.transport.port, flush=True)
        await asyncio.sleep(60)

    asyncio.run(main())
    """
)


@pytest.mark.parametrize("who_dials", ["dial", "wait"])
@pytest.mark.ci_cases("wait")
async def test_killed_process_is_detected_and_reconnected(world: World, who_dials: str) -> None:
    one = await world.node("n1")
    credentials = world.credentials("n2")

    async def start(port: int) -> tuple[asyncio.subprocess.Process, int]:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", PEER, str(credentials.ca.parent), str(port), str(one.transport.port),
            one.info.key_fingerprint, who_dials, str(Path(__file__).parent), stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        assert process.stdout is not None
        return process, int(await asyncio.wait_for(process.stdout.readline(), 20))

    process, port = await start(free_ports(1)[0])
    if who_dials == "wait":
        one.transport.dial(NodeInfo("n2", f"127.0.0.1:{port}", "http://x", credentials.fingerprint))
    try:
        await until(lambda: one.transport.connected("n2"))
        assert one.transport.send("n2", probe(1))
        await until(lambda: ("n2", probe(1)) in one.messages)
        process.kill()
        await until(lambda: not one.transport.connected("n2"))
        await process.wait()
        process, _ = await start(port)  # Returns once the process is listening.
        await until(lambda: one.transport.connected("n2"))
        assert one.transport.send("n2", probe(2))
        await until(lambda: ("n2", probe(2)) in one.messages)
    finally:
        process.kill()
        await process.wait()


async def test_half_open_connection_is_replaced(world: World) -> None:
    one, two = await world.pair()
    # Simulate a power loss on n1: n2 still holds the old connection when n1 reconnects.
    old = one.transport._remote_nodes["n2"].connections[0]
    one.transport._remote_nodes["n2"].connections.clear()
    one.transport._remote_nodes["n2"].disconnected.set()
    await until(lambda: two.events == ["+n1", "-n1", "+n1"])
    await check_alive(one, two)
    old.abort()


async def test_accept_recovers_from_injected_descriptor_errors(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await world.node("n1"), await world.node("n2")
    loop = asyncio.get_running_loop()
    accept = loop.sock_accept
    failures = [
        OSError(number, os.strerror(number)) for number in (errno.EMFILE, errno.ENFILE, errno.ECONNABORTED)
    ]

    async def failing(listener: socket.socket) -> tuple[socket.socket, object]:
        accepted = await accept(listener)
        if failures:
            accepted[0].close()
            raise failures.pop()
        return accepted

    monkeypatch.setattr(loop, "sock_accept", failing)
    one.transport.dial(two.info)
    await until(lambda: not failures)
    await check_alive(one, two)


async def test_accept_recovers_from_real_descriptor_exhaustion(world: World) -> None:
    two = await world.node("n2")
    one = await world.node("n1")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    outside = [socket.socket() for _ in range(3)]
    taken: list[int] = []
    try:
        resource.setrlimit(
            resource.RLIMIT_NOFILE,
            (max(int(entry.name) for entry in Path("/proc/self/fd").iterdir()) + 4, hard),
        )
        try:
            while True:
                taken.append(os.open("/dev/null", os.O_RDONLY))
        except OSError as error:
            assert error.errno == errno.EMFILE
        for descriptor in outside:  # These sockets exist already, but accepting them needs a descriptor.
            descriptor.setblocking(False)
            with pytest.raises(BlockingIOError):
                descriptor.connect(("127.0.0.1", two.transport.port))
        one.transport.dial(two.info)
        await fails_to_dial(one, "n2")
    finally:
        for number in taken:
            os.close(number)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    await check_alive(one, two)
    for descriptor in outside:
        descriptor.close()


async def test_address_in_use_raises_a_clear_error(world: World) -> None:
    two = await world.node("n2")
    with pytest.raises(ConsensusStartError, match="Cannot listen"):
        await world.node("n1", port=two.transport.port)


async def test_close_flushes_queued_messages(world: World) -> None:
    one, two = await world.pair()
    assert one.transport.send("n2", probe(0))
    # Wait for dialling to finish, because closing earlier would abort the connection.
    await until(lambda: two.messages)
    for number in range(1, 200):
        assert one.transport.send("n2", probe(number))
    await one.transport.close()
    await until(lambda: len(two.messages) == 200)
    await until(lambda: not two.transport.connected("n1"))


def route_to(node: Node) -> Route:
    return Route("127.0.0.1", node.transport.port, is_api_port=True)


async def test_only_the_route_with_the_right_key_and_protocol_is_greeted(world: World) -> None:
    other, wanted = await world.home("n2", Hooks()), await world.home("n3", wanted_hooks := Hooks())
    # The API of an earlier release has the node's key, but does not speak Raft.
    async with await asyncio.start_server(
        lambda *_: None, "127.0.0.1", 0, ssl=wanted.credentials.server()
    ) as api:
        api_route = Route("127.0.0.1", api.sockets[0].getsockname()[1], is_api_port=True)
        dialler = await world.home(
            "n1", Hooks(api_route, route_to(other), route_to(wanted), route_to(wanted))
        )
        dialler.transport.dial(wanted.info)
        await check_alive(dialler, wanted)
        assert dialler.transport.send_note(wanted.info, b"note")
        await until(lambda: wanted_hooks.notes == [(dialler.info.key_fingerprint, b"note")])
        assert (other.events, wanted.events, dialler.events) == ([], ["+n1"], ["+n3"])
        await dialler.transport.close()


async def test_a_note_goes_only_to_the_key_that_it_is_meant_for(world: World) -> None:
    one, two = await world.pair()
    successor = NodeInfo("n2", two.info.raft, two.info.http, "another key")
    assert one.transport.send_note(two.info, b"") and not one.transport.send_note(successor, b"secret")


async def test_an_unknown_node_in_a_home_is_rejected_and_reported(world: World) -> None:
    member = await world.home("n1", hooks := Hooks())
    server = await world.node("n2", world.credentials("n2", member=False))
    newcomer = await world.home("n3", Hooks(route_to(member)), member=False)
    for node in (server, newcomer):
        node.transport.dial(member.info)
    await until(lambda: len(hooks.unknown_keys) >= 3)
    assert set(hooks.unknown_keys) == {newcomer.info.key_fingerprint}
    assert member.events == []
