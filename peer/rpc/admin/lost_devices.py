"""The RPC handler for "This device is lost", which locks a device out and invites its replacement.

The device is treated as stolen. If it ran a tracker, it has the private key of the cluster's CA, so the order matters:

1. Its tracker is removed, so that it does not receive the next CA.
2. The CA is rotated, which revokes every invite.
3. The device is removed with its credentials and replicas, and the invite is created.

Only the device's row records that it ran a tracker. It is removed last, so an interrupted call can be repeated.

An *operator* administers the cluster, and the user of a device that runs a tracker is one. Users need no operator for
their own device, unless it ran a tracker.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from cluster.api.invite_links import hash_of
from cluster.client.ca_rotation import rotate_ca
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.link_addresses import new_link
from peer.embedded_tracker.node import node_id_of
from peer.embedded_tracker.operator import home_operator
from peer.errors import translated_errors
from peer.home.account import stored_sign_in
from peer.rpc.admin import devices, invites
from peer.rpc.host import Host, handles
from trimaran import reports as r
from trimaran.errors import ConflictError, NotFoundError, TrimaranError
from trimaran.hints import command_line
from trimaran.rpc.devices import Devices

INVITE_SECONDS: Final = 86_400  # The longest lifetime of a device invite. A replacement takes time to set up.


@handles(Devices.lost)
async def lost(host: Host, device: str) -> r.LostDevice:
    own_user = stored_sign_in(host.options).user
    user, _, typed = device.rpartition("/")
    user = user or own_user
    listed = await devices.list_devices(host, user)
    names = {peer.peer_id: peer.name or peer.peer_id for peer in listed}
    found = devices.find_device(
        listed, typed, f"The devices of {user}: {', '.join(names.values()) or 'none'}"
    )
    if found.current or found.node_id == node_id_of(host.options.home_folder):
        raise ConflictError("That is the device that you are using. Nothing was changed.", code="conflict")

    is_ca_rotated = False
    warnings: list[str] = []
    if found.node_id:
        async with home_operator(host.options) as operator:
            is_ca_rotated, warnings = await _evict_tracker(operator, found.node_id)

    if user == own_user:
        await devices.remove(host, found.peer_id)
        invite = await invites.create(
            host, group="", device=True, uses=1, valid_seconds=INVITE_SECONDS, ask=None, read_only=False
        )
        link, expires_at = str(invite.link), invite.expires_at
    else:
        async with home_operator(host.options) as operator:
            new = await new_link(operator, "device", user)
            response = await operator.recover_user(user, hash_of(new.secret), INVITE_SECONDS, found.peer_id)
        link, expires_at = str(new), response.invite.expires_at
    assert expires_at is not None, "a device invite always expires"

    # The list is read again, because a thief may have added a device meanwhile.
    with suppress(TrimaranError):
        listed = await devices.list_devices(host, user)
    if others := [peer.name or peer.peer_id for peer in listed if peer != found and not peer.current]:
        warnings.append(
            f"{user} still has these devices: {', '.join(others)}. Declare any that a thief has added lost as well."
        )
    return r.LostDevice(
        user=user,
        device=names[found.peer_id],
        node_id=found.node_id,
        is_ca_rotated=is_ca_rotated,
        link=link,
        expires_at=expires_at,
        warnings=warnings,
    )


async def _evict_tracker(operator: TrackerClient, node_id: str) -> tuple[bool, list[str]]:
    """Remove a node and rotate the CA. Return whether the rotation succeeded, and warnings.

    A failed rotation is only a warning, because the device's credentials must be revoked regardless.
    """
    # The node is unknown if it never joined, or if an interrupted call has removed it.
    with suppress(NotFoundError), translated_errors():
        await operator.remove_node(node_id)
    # A thief was an operator too, and the operators and nodes that a thief has added survive a rotation.
    operators = [row.name for row in (await operator.list_operators()).operators if not row.revoked_at_ms]
    try:
        _, node_ids = await rotate_ca(operator, lambda note: None)
    except (TrackerError, TrimaranError) as error:
        return False, [
            f"The CA was not rotated, so the lost device can still impersonate a tracker. {error.message} "
            f"When all trackers are online, run: {command_line('cluster rotate-ca')}"
        ]
    return True, [
        f"These trackers have the new CA key: {', '.join(node_ids)}. The operators are: {', '.join(operators)}. "
        f"If you do not recognize one of them, see what a thief has changed: {command_line('cluster log')}"
    ]
