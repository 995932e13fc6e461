"""The RPC handler for "This device is lost", which locks a device out and invites its replacement.

The device is treated as stolen. If it ran a tracker, it has the private key of the cluster's CA, so the order matters:

1. Its tracker is removed, so that it does not receive the next CA.
2. The CA is rotated, which revokes every invite and access key.
3. The device is removed with its credentials and replicas, and the invite is created.

Step 3 runs even if the others fail. The trackers list the device until a rotation has succeeded, so the call can be
repeated, also for a device that its user or a thief has already removed.

Users need no operator for their own device, unless it ran a tracker.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from cluster.api import types as t
from cluster.api.invite_links import hash_secret
from cluster.client.ca_rotation import stolen_tracker_warning
from cluster.client.link_addresses import new_invite_link
from peer.embedded_tracker.operator import home_operator, require_operator
from peer.home.account import signed_in_user, stored_sign_in
from peer.rpc.admin import control, devices, invites
from peer.rpc.host import Host, handles
from trimaran import reports as r
from trimaran.errors import ConflictError, TrimaranError, UnavailableError
from trimaran.formatting import format_names, format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.rpc.devices import Devices

INVITE_SECONDS: Final = 86_400  # The longest lifetime of a device invite. A replacement takes time to set up.


@handles(Devices.lost)
async def lost(host: Host, device: str) -> r.LostDevice:
    home = host.options.home_folder
    user, _, typed = device.rpartition("/")
    user = user or stored_sign_in(host.options).user
    try:
        listed = await devices.list_devices(host, user)
    except UnavailableError as error:
        raise UnavailableError(
            f"{error.message} Nothing was changed.",
            code=error.code,
            hint="A majority of the trackers must be online. If the device ran one of only two, restore the other "
            "from its own data first, as the backup guide describes.",
        ) from error
    hint = (
        f"The devices of {user}: {_names(listed) or 'none'}. If a thief has removed the device, an operator can "
        f"revoke all of the account's credentials: {command_line('cluster user reset', user)}"
    )
    # Removed devices are listed first, so a repeated call never selects a replacement with the same name.
    found = devices.find_device(listed, typed, hint)
    if found.current:
        raise ConflictError("That is the device that you are using. Nothing was changed.", code="conflict")

    is_ca_rotated, warnings = False, []
    if found.node_ids:
        require_operator(home)
        try:
            await control.evict_trackers(host, found.node_ids)
            is_ca_rotated = True
        except TrimaranError as error:
            warnings.append(
                f"The CA was not rotated, so the lost device still controls the cluster. {error.message} "
                "When all other trackers are online, and connected to each other without that device, declare it lost again."
            )
    link, expires_at = await _remove_and_invite(host, user, found, listed)

    if user != signed_in_user(home) or found.node_ids or has_tracker(home):
        advice = f"If the device was stolen, check what the thief has changed: {command_line('cluster log')}"
        warnings.append(f"{await control.who_has_control(host)} {advice}")
        warnings.append(await _other_accounts(host))
    # The list is read again, because a thief may have added a device meanwhile.
    with suppress(TrimaranError):
        listed = await devices.list_devices(host, user)
    if others := [peer for peer in listed if not peer.current and not peer.is_removed]:
        warnings.append(
            f"{user} still has these devices: {_names(others)}. If a thief has one, declare it lost too."
        )
        if user != signed_in_user(home) and not found.is_removed:
            warnings.append(
                f"Any password that {user} chose was revoked. A device that is now logged out can join again with "
                f"an invite from the replacement: {command_line('invite create', device=True)}"
            )
    if not found.is_removed:
        warnings.append(f"Any access keys and unused invites that {user} had created were revoked.")
    return r.LostDevice(
        user=user,
        device=found.name or found.peer_id,
        node_ids=found.node_ids,
        is_ca_rotated=is_ca_rotated,
        link=link,
        expires_at=expires_at,
        warnings=warnings,
    )


def _names(listed: list[t.OwnPeerView]) -> str:
    return ", ".join(peer.name or peer.peer_id for peer in listed)


async def _other_accounts(host: Host) -> str:
    """Return a warning that names the accounts with the newest devices, which a tracker's thief may have added."""
    newest = ""
    with suppress(TrimaranError):
        async with home_operator(host.options) as operator:
            users = (await operator.list_users()).users
        added = sorted(
            ((row.newest_device_at, row.user) for row in users if row.newest_device_at), reverse=True
        )
        names = format_names([f"{user} ({format_time(added_at)})" for added_at, user in added], shown=10)
        newest = f" These accounts added a device most recently: {names}."
    return stolen_tracker_warning() + newest


async def _remove_and_invite(
    host: Host, user: str, device: t.OwnPeerView, listed: list[t.OwnPeerView]
) -> tuple[str | None, str | None]:
    """Remove a device unless it is removed already. Return the invite for its replacement, and its expiry."""
    if user == signed_in_user(host.options.home_folder):
        if not device.is_removed:
            await host.write(t.RemovePeer(device.peer_id))
        invite = await invites.create(
            host, group="", device=True, uses=1, valid_seconds=INVITE_SECONDS, ask=None, read_only=False
        )
        return str(invite.link), invite.expires_at
    # Without a device to remove, an operator's invite locks out all devices of the user.
    if device.is_removed and not all(peer.is_removed for peer in listed):
        return None, None
    async with home_operator(host.options) as operator:
        new = await new_invite_link(operator, "device", user)
        peer_id = None if device.is_removed else device.peer_id
        response = await operator.recover_user(user, hash_secret(new.secret), INVITE_SECONDS, peer_id)
    return str(new), response.invite.expires_at
