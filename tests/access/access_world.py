"""The fixture for the access matrix: a real tracker and two real peers with TLS, the actions, and how to undo them.

Ana owns the group, and Ben is an admin. Each has a peer that serves the same file. The actions target Ben or
something that he uses. Ben also has a laptop, which keeps sending requests after it has lost access. Cho is an
unaffected member.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem
from cluster.node.config import load_config
from cluster.node.node import open_node
from peer.home.saved_login import load_login
from peer.settings import PeerSettings, PublicLinkAddress
from state_machine import commands as c
from state_machine.commands import PublishVersion
from testkit.logins import log_in
from testkit.network.ports import free_ports
from testkit.peers.devices import Device
from testkit.peers.piece_requester import Member
from testkit.peers.processes import PASSWORD
from testkit.trackers.processes import Trackers
from testkit.waiting import until
from trimaran.home import record_data_folder

GROUP, FILE = "boats", "hull.bin"
WAIT_SECONDS = 30.0
QUICK_HASHES = {"TRIMARAN_SERVICE_HASH_MEMORY_KIB": "8", "TRIMARAN_SERVICE_HASH_PASSES": "1"}


async def is_accepted(request: Awaitable[object]) -> bool:
    """Return whether the tracker accepts a request. Errors other than 401 and 403 are raised."""
    try:
        await request
    except ApiProblem as error:
        if error.status not in (401, 403):
            raise
        return False
    return True


class ServingPeer(Device):
    """A device with TLS, whose ports stay the same across restarts. `password` is the user's current password."""

    def __init__(self, user: str, folder: Path, tracker: str, ca: Path) -> None:
        home, (port, public_port) = folder / user, free_ports(2)
        home.mkdir()
        settings = PeerSettings(
            home=home,
            trackers=(tracker,),
            ca=Path(shutil.copy(ca, home)),
            listen=f"127.0.0.1:{port}",
            public_links=PublicLinkAddress(listen=f"127.0.0.1:{public_port}"),
        )
        super().__init__(settings, user, PASSWORD, user)
        self.password = PASSWORD


class World:
    """The tracker, peers and users of one test. `stack` tears down everything that `start` creates."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.trackers = Trackers(folder / "trackers", 1)
        self.url, self.ca = self.trackers.urls[0], self.trackers.ca
        self.peers = self.ana, self.ben = [
            ServingPeer(user, folder, self.url, self.ca) for user in ("ana", "ben")
        ]
        # The action "revoke" calls these. Each kind of access adds its own revocation.
        self.revokers: list[Callable[[], Awaitable[Any]]] = []

    async def start(self) -> None:
        await self._start_tracker()
        self.http = await self.stack.enter_async_context(aiohttp.ClientSession())
        self.owner = (await self._new_member("ana")).trackers
        self.laptop, self.cho = await self._new_member("ben"), await self._new_member("cho")
        await self._create_group()
        await self.laptop.renew(GROUP)
        (self.folder / FILE).write_bytes(os.urandom(100_000))
        for peer in self.peers:
            self.stack.push_async_callback(peer.stop)
            await peer.start()
            await peer.share(self.folder / FILE, "boats")
        self.file = (await self.owner.show_file(GROUP, FILE)).file

    async def _start_tracker(self) -> None:
        config = load_config(self.trackers.nodes["n1"].folder, environment=QUICK_HASHES)
        self.tracker = await self.stack.enter_async_context(AsyncExitStack())
        await self.tracker.enter_async_context(open_node(config, pytest.fail))
        self.stack.push_async_callback(self.trackers.close)
        self.anonymous, self.operator = self.trackers.client(), self.trackers.client(operator=True)

        async def is_ready() -> bool:
            status = await self.anonymous.status()
            return status.ready and await is_accepted(self.operator.list_nodes())

        await until(is_ready, WAIT_SECONDS, "the tracker is ready")

    async def _new_member(self, user: str) -> Member:
        own_ca = shutil.copy(self.ca, self.folder / f"{user}-ca.pem")
        member = Member(user, self.folder / "members", own_ca, [self.url])
        self.stack.push_async_callback(member.close)
        await member.sign_up()
        return member

    async def _create_group(self) -> None:
        await self.owner.create_group(GROUP)
        await self.owner.send(c.UpdateGroupSettings(GROUP, public_links=True))
        await self.owner.send(c.UpdateGroupSettings(GROUP, token_lifetime_seconds=3 * 86_400))
        await self.cho.join(GROUP, self.owner)
        await self._admit_ben()

    async def _admit_ben(self) -> None:
        await self.laptop.trackers.send(c.RequestJoin(GROUP))
        await self.owner.send(c.AcceptRequest(GROUP, "ben"))
        await self.owner.send(c.SetRole(GROUP, "ben", "admin"))

    async def _publish(self, **changes: Any) -> None:
        """Publish the original file's manifest, with these changes to the command."""
        command = msgspec.convert(self.file, PublishVersion, from_attributes=True)
        if changes:
            command = msgspec.structs.replace(command, lineage=None, withdrawn_revision=None, **changes)
        await self.owner.publish_file(command)

    async def _remove_ben_and_his_control(self) -> None:
        """Act from another device of Ana's, which is an operator because it has created the tracker."""
        (self.folder / "operator").mkdir()
        device = ServingPeer("ana", self.folder / "operator", self.url, self.ca)
        record_data_folder(device.home, Path(self.trackers.nodes["n1"].folder))
        self.stack.push_async_callback(device.stop)
        await device.start()
        await device.call(lambda client: client.members.remove(GROUP, "ben"))
        await device.call(lambda client: client.members.remove_trackers(GROUP, "ben"))

    def client_of(self, peer: ServingPeer) -> TrackerClient:
        """Return a tracker client that borrows a peer's login, without the peer's knowledge."""
        return self.anonymous.with_login(load_login(peer.home))

    async def act(self, act: str) -> None:
        bens_phone = await log_in(self.anonymous, "ben", PASSWORD)
        match act:
            case "kick":
                await self.owner.send(c.RemoveMember(GROUP, "ben"))
            case "kick with trackers":
                await self._remove_ben_and_his_control()
            case "version withdrawn":
                await self._publish(manifest_id="0" * 64, parent_id=self.file.version_id)
                await self.owner.send(c.RemoveVersion(GROUP, FILE, self.file.version))
            case "leave":
                await bens_phone.leave_group(GROUP)
            case "group deleted":
                await self.owner.send(c.DeleteGroup(GROUP))
            case "disable":
                await self.operator.disable_user("ben")
            case "password change":
                self.ben.password = "one that ben chose"
                await bens_phone.change_password(self.ben.password, PASSWORD)
            case "password reset":
                self.ben.password = "one that an operator chose"
                await self.operator.reset_password("ben", self.ben.password)
            case "device lost" | "device retired":
                for peer in (await bens_phone.list_peers()).peers:
                    if not peer.current:
                        await bens_phone.send(t.RemovePeer(peer.peer_id, retire=act == "device retired"))
            case "account recovery":
                await self.operator.recover_user("ben", "0" * 64, 60)
            case "links off":
                await self.owner.send(c.UpdateGroupSettings(GROUP, public_links=False))
            case "file removed":
                await self.owner.remove_file(GROUP, FILE)
            case "rename":
                await self.owner.rename_file(GROUP, FILE, "keel.bin")
            case "CA rotation" | "CA stolen":
                key_pem = (await self.operator.next_ca(self.url)).key_pem
                for publish in (False, True):
                    await self.operator.use_ca(
                        self.url, key_pem, publish=publish, planned=act == "CA rotation"
                    )
            case "revoke":
                for revoke in self.revokers:
                    await revoke()
            case "made reader":
                await self.owner.send(c.SetRole(GROUP, "ben", "member"))
                await self.owner.send(c.SetRole(GROUP, "ben", "reader"))
            case _:
                raise NotImplementedError(act)

    async def undo(self, act: str) -> None:
        """Undo an action at the tracker as far as possible. The caller signs the peers in again."""
        match act:
            case "kick" | "kick with trackers" | "leave":
                await self._admit_ben()
            case "group deleted":
                await self._create_group()
                await self._publish()
            case "made reader":
                await self.owner.send(c.SetRole(GROUP, "ben", "member"))
                await self.owner.send(c.SetRole(GROUP, "ben", "admin"))
            case "disable":
                await self.operator.enable_user("ben")
            case "account recovery":
                await self.operator.reset_password("ben", self.ben.password)
            case "links off":
                await self.owner.send(c.UpdateGroupSettings(GROUP, public_links=True))
            case "file removed":
                await self._publish()
            case "version withdrawn":
                await self._publish(parent_id=(await self.owner.show_file(GROUP, FILE)).file.version_id)
            case "rename":
                await self.owner.rename_file(GROUP, "keel.bin", FILE)
