from __future__ import annotations

import asyncio

from msgspec.structs import replace

from cluster.api import types as t
from peer.embedded_tracker.node import tracker_node_id
from peer.embedded_tracker.operator import home_operator
from peer.home.account import signed_in_user
from peer.rpc.admin import members
from peer.rpc.host import Host, handles
from state_machine.schema.names import is_peer_id
from trimaran import reports as r
from trimaran.errors import NotFoundError
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.rpc.devices import Devices
from trimaran.version import __version__


@handles(Devices.list)
async def list_devices(host: Host, user: str) -> list[t.OwnPeerView]:
    is_own = user == signed_in_user(host.options.home_folder)
    if not user or (is_own and not has_tracker(host.options.home_folder)):
        peers = (await host.read(t.ListPeers())).peers
    else:
        # Only an operator sees the removed devices that still have the CA's key.
        own_id = (await host.engine()).peer_id if is_own else None
        async with home_operator(host.options) as operator:
            exported = (await operator.export_user(user)).peers
        peers = [replace(peer, current=peer.peer_id == own_id) for peer in exported]
    # The trackers learn the version only from an announcement.
    return [replace(peer, version=__version__) if peer.current else peer for peer in peers]


def find_device(devices: list[t.OwnPeerView], typed: str, hint: str) -> t.OwnPeerView:
    """Return the device with this peer id or name. Raises `NotFoundError` with `hint`."""
    # An id is never compared with names, because a thief could name a device after the id of another.
    for device in devices:
        if typed == (device.peer_id if is_peer_id(typed) else device.name):
            return device
    raise NotFoundError(f"There is no device {typed}.", code="not-found", hint=hint)


@handles(Devices.remove)
async def remove(host: Host, device: str) -> t.Done:
    if not is_peer_id(device):
        hint = f"To list your devices: {command_line('device list')}"
        device = find_device(await list_devices(host, ""), device, hint).peer_id
    return await host.write(t.RemovePeer(device, retire=True))


@handles(Devices.residual_access)
async def residual_access(host: Host) -> r.ResidualAccess:
    async with host.account() as account:
        own_groups = [group.name for group in (await account.trackers.list_own_groups()).groups if group.role]
        trackers = (await account.trackers.list_peers()).trackers
    own_node_id = await asyncio.to_thread(tracker_node_id, host.options.home_folder)
    unconfirmed = await members.unconfirmed_peers_in(host, own_groups, account.user)
    return r.ResidualAccess(
        unconfirmed=unconfirmed,
        trackers={node: url for node, url in trackers.items() if node != own_node_id},
    )
