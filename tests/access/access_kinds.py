"""The rows of the access matrix. Each function obtains one kind of access, and returns a probe that tries to use it."""

from __future__ import annotations

import asyncio
import itertools
import ssl
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress

import aiohttp
import msgspec
import pytest
from access_world import FILE, GROUP, WAIT_SECONDS, ServingPeer, World, is_accepted

from cluster.api import certificates
from cluster.api import types as t
from cluster.api.invite_links import hash_secret, new_secret
from cluster.api.logins import hash_access_key
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem
from peer.swarm.messages import ListsBody, PagesBody, VerifyBody
from state_machine import commands as c
from state_machine.commands import PublishVersion
from state_machine.schema.invites import AccountGrant, GroupGrant, KeyGrant
from testkit.logins import make_login
from testkit.peers.piece_requester import WHOLE_PIECE, Member
from testkit.peers.processes import PASSWORD
from testkit.peers.web_ui import with_loopback_ip
from trimaran.errors import TrimaranError
from trimaran.network.addresses import host_and_port
from trimaran.network.dialing import client_hello

# Returns whether the access works now, or None if the response is "try again later".
Probe = Callable[[], Awaitable[bool | None]]


async def login(world: World) -> Probe:
    world.revokers.append(world.laptop.trackers.log_out)
    return lambda: is_accepted(world.laptop.trackers.whoami())


async def announcing(world: World) -> Probe:
    """Only the laptop's own session may announce the laptop."""
    laptop, body = world.laptop, t.AnnounceBody(addresses=[], updates=[], leaving=True)

    async def probe() -> bool:
        assert not await is_accepted(world.client_of(world.ben).announce(laptop.peer_id, body))
        return await is_accepted(laptop.trackers.announce(laptop.peer_id, body))

    return probe


async def token(world: World) -> Probe:
    return lambda: is_served(world, world.ana, world.laptop)


async def serving(world: World) -> Probe:
    return lambda: is_served(world, world.ben, world.cho)


async def is_served(world: World, peer: ServingPeer, member: Member) -> bool:
    """Return whether the peer serves the member a piece, a chunk list or the manifest."""
    swarm = f"https://{peer.address}/v2/swarms/{world.file.manifest_id}"
    headers, tls = {"Authorization": f"Bearer {member.token}", "Connection": "close"}, member.tls()
    lists = msgspec.msgpack.encode(ListsBody([0]))
    for method, part, body in (
        ("POST", "pieces/0", WHOLE_PIECE),
        ("POST", "lists", lists),
        ("POST", "pages", msgspec.msgpack.encode(PagesBody([0]))),
        ("POST", "verify", msgspec.msgpack.encode(VerifyBody([(bytes(32), 1)]))),
        ("GET", "manifest", None),
    ):
        # The response may be cut off.
        with suppress(aiohttp.ClientOSError, aiohttp.ServerDisconnectedError):
            async with world.http.request(
                method, f"{swarm}/{part}", data=body, headers=headers, ssl=tls
            ) as response:
                if response.ok:
                    return True
                assert response.status in (401, 403, 404)
    return False


async def group_invite(world: World) -> Probe:
    secret, numbers = new_secret(), itertools.count()
    created = await world.laptop.trackers.create_invite(GroupGrant(GROUP, uses=100), hash_secret(secret))
    world.revokers.append(lambda: world.owner.send(c.RevokeInvite("group", created.invite.id, GROUP)))
    return lambda: is_accepted(
        world.anonymous.with_login(make_login()).register_with_invite(GROUP, secret, f"new{next(numbers)}")
    )


async def _device_with_key(world: World, name: str) -> tuple[Member, str]:
    """Sign in a device with a new access key of Ben's, and fetch a token. Return the device and the key's secret."""
    secret, pod = new_secret(), Member(name, world.folder / "members", world.laptop.ca, [world.url])
    await world.laptop.trackers.create_invite(KeyGrant(GROUP, name), hash_access_key(secret))
    world.revokers.append(lambda: world.owner.send(c.RevokeInvite("key", name, GROUP)))
    world.stack.push_async_callback(pod.close)
    pod.trackers = pod.trackers.with_login(make_login(pod.key, access_key=(GROUP, secret)))
    response = await pod.trackers.put_peer(pod.peer_id, certificates.make_peer_csr(pod.key))
    (pod.folder / "peer.pem").write_text(response.certificate_pem)
    await pod.renew(GROUP)
    return pod, secret


async def access_key(world: World) -> Probe:
    _, secret = await _device_with_key(world, "key")
    return lambda: is_accepted(world.anonymous.with_login(make_login(access_key=(GROUP, secret))).whoami())


async def key_login(world: World) -> Probe:
    pod, _ = await _device_with_key(world, "session")
    return lambda: is_accepted(pod.trackers.whoami())


async def key_token(world: World) -> Probe:
    pod, _ = await _device_with_key(world, "token")
    return lambda: is_served(world, world.ana, pod)


async def writing(world: World) -> Probe:
    version = msgspec.structs.replace(
        msgspec.convert(world.file, PublishVersion, from_attributes=True), name="notes", manifest_id="0" * 64
    )
    return lambda: is_accepted(world.laptop.trackers.publish_file(version))


async def reorganizing(world: World) -> Probe:
    """Ben renames, deletes and restores Ana's open shares. All three must be accepted, or none."""
    ben, numbers = world.laptop.trackers, itertools.count()
    template = msgspec.convert(world.file, PublishVersion, from_attributes=True)

    async def open_share() -> t.FileView:
        version = msgspec.structs.replace(
            template, name=f"open-{next(numbers)}", manifest_id="1" * 64, editors="all"
        )
        return (await world.owner.publish_file(version)).file

    async def probe() -> bool:
        if not await is_accepted(world.owner.list_files(GROUP)):
            return await is_accepted(ben.rename_file(GROUP, "open-0", "renamed"))  # The group was deleted.
        share = await open_share()
        return await is_accepted(ben.rename_file(GROUP, share.name, f"{share.name}-renamed"))

    return probe


async def _new_device_invite(world: World) -> str:
    secret = new_secret()
    await world.laptop.trackers.create_invite(t.DeviceGrantBody(), hash_secret(secret))
    return secret


async def device_invite(world: World) -> Probe:
    """The probe uses the key of Ana's peer, which causes a conflict and so leaves the invite unused."""
    secret = await _new_device_invite(world)
    device = world.anonymous.with_login(make_login(certificates.load_key(world.ana.home / "peer.key")))
    # This must run before the laptop signs out.
    world.revokers.insert(0, lambda: world.laptop.trackers.send(c.RevokeInvite("device", "all")))

    async def probe() -> bool:
        with pytest.raises(ApiProblem) as rejection:
            await device.redeem_device_invite("ben", secret)
        return {409: True, 403: False}[rejection.value.status]

    return probe


async def login_key(world: World) -> Probe:
    """An invited device logs in again with its key alone."""
    device = world.anonymous.with_login(make_login())
    await device.redeem_device_invite("ben", await _new_device_invite(world))
    return lambda: is_accepted(device.log_in("ben"))


async def tracker_invite(world: World) -> Probe:
    """The probe alternates between two invites, to cover a used and an unused one. The same key may reuse an invite."""
    request, joins = certificates.make_csr(certificates.new_key(), "n2"), []
    for secret in (new_secret(), new_secret()):
        await world.operator.create_cluster_invite(t.TrackerGrantBody(), hash_secret(secret))
        nowhere = {"http": "https://127.0.0.1:1", "raft": "127.0.0.1:2"}
        joins.append(t.JoinBody(id="n2", secret=secret, csr_pem=request, peer_ca_csr_pem=request, **nowhere))
    world.revokers.append(lambda: world.operator.revoke_cluster_invite("tracker", "all"))
    turns = itertools.cycle(joins)
    return lambda: is_accepted(world.anonymous.join_node(next(turns)))


async def account_invite(world: World) -> Probe:
    """The probe requests a name that is taken, which causes a conflict and so leaves the invite unused."""
    await world.operator.set_policy("invitation")
    code = new_secret()
    await (await _new_operator(world, "eve")).create_cluster_invite(AccountGrant(), hash_secret(code))

    async def probe() -> bool:
        with pytest.raises(ApiProblem) as rejection:
            await world.anonymous.register("ana", PASSWORD, code)
        return {409: True, 403: False}[rejection.value.status]

    return probe


async def relay_connection(world: World) -> Probe:
    """The laptop holds both ends of a relayed connection, so only the tracker can close it."""
    messages = await world.stack.enter_async_context(
        aclosing(world.laptop.trackers.relay_peer(world.url, world.laptop.peer_id))
    )
    await anext(messages)
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        world.laptop.tls().wrap_bio(
            ssl.MemoryBIO(), sent, server_hostname=world.laptop.peer_id
        ).do_handshake()
    from_called, caller = await asyncio.open_connection(*host_and_port(world.url))
    caller.write(sent.read())
    ticket = await anext(message.ticket async for message in messages if message.ticket)
    _, called = await asyncio.open_connection(*host_and_port(world.url))
    called.write(client_hello(ticket))
    for end in (caller, called):
        world.stack.callback(end.close)

    async def probe() -> bool:
        with suppress(ConnectionError):
            called.write(b"x")
            return await asyncio.wait_for(from_called.read(1), WAIT_SECONDS) == b"x"
        return False

    return probe


async def public_link(world: World) -> Probe:
    link = await world.ben.links.create(f"{GROUP}/{FILE}", valid_seconds=3600)

    async def unlink() -> None:
        call = world.ben.call if world.ben.is_running else world.ben.call_stopped
        with suppress(TrimaranError):  # Signing out may have revoked it already.
            await call(lambda client: client.links.revoke(link.link_id))

    async def probe() -> bool | None:
        try:
            async with world.http.head(link.url) as response:
                return {200: True, 404: False, 503: None}[response.status]
        # A peer without public links does not listen for them.
        except aiohttp.ClientConnectionError:
            return None if any(not listed.ended_at for listed in await world.ben.links.list()) else False

    world.revokers.append(unlink)
    return probe


async def web_ui_token(world: World) -> Probe:
    site, code = with_loopback_ip(await world.ben.ui()).split("#")
    async with world.http.post(f"{site}api/enter", json={"code": code}) as response:
        headers = {"Authorization": f"Bearer {(await response.json())['token']}", "Connection": "close"}

    async def probe() -> bool:
        site, _ = with_loopback_ip(await world.ben.ui()).split("#")
        async with world.http.post(f"{site}api/do/client.limits", json={}, headers=headers) as response:
            return {200: True, 401: False}[response.status]

    return probe


async def operator(world: World) -> Probe:
    bens = await _new_operator(world, "ben")
    return lambda: is_accepted(bens.list_users())


async def _new_operator(world: World, name: str) -> TrackerClient:
    """Return the client of a new operator, whose certificate the action "revoke" revokes."""
    certificate, key = world.folder / f"{name}.pem", world.folder / f"{name}.key"
    node = world.trackers.nodes["n1"].config.folder
    request = certificates.make_csr(certificates.load_or_make_key(key), name)
    async with TrackerClient(
        [world.url], ca=world.ca, client_certificate=(node.certificate, node.key)
    ) as client:
        made = await client.create_operator(name, request)
    certificate.write_text(made.certificate_pem)
    world.revokers.append(lambda: world.operator.revoke_operator(made.key))
    operators = TrackerClient([world.url], ca=world.ca, client_certificate=(certificate, key))
    world.stack.push_async_callback(operators.close)
    return operators


KINDS: dict[str, Callable[[World], Awaitable[Probe]]] = {
    "login": login,
    "announcing": announcing,
    "token": token,
    "group invite": group_invite,
    "access key": access_key,
    "key's login": key_login,
    "key's token": key_token,
    "writing": writing,
    "reorganizing": reorganizing,
    "device invite": device_invite,
    "login key": login_key,
    "tracker invite": tracker_invite,
    "account invite": account_invite,
    "public link": public_link,
    "relay connection": relay_connection,
    "web UI token": web_ui_token,
    "operator": operator,
    "serving": serving,
}
