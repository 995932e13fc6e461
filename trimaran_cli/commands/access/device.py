from __future__ import annotations

from contextlib import suppress

from cyclopts import App

from trimaran.errors import TrimaranError, UnfinishedError
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.reports import OwnDevice
from trimaran_cli.commands.common.arguments import Yes
from trimaran_cli.commands.common.impact import dry_run, note_unconfirmed_peers
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

app = App(name="device", help="List and remove the devices on which you are logged in.")


@app.command(name="list")
def list_devices(*, common: CommonOptions = DEFAULTS) -> None:
    """List your devices. Each home in which you have logged in counts as one.

    A device's version is the one with which it was last online.

    For example:

        trimaran device list
    """
    devices = common.client.devices.list()
    names = {device.peer_id: device.name or device.peer_id for device in devices}
    rows = []
    for device in devices:
        name = names[device.peer_id]
        if device.copy_of in names:
            name += f" (copy of {names[device.copy_of]})"
        state = "online" if device.running else "offline"
        if device.current:
            state = "this device"
        since, addresses = format_time(device.since), ", ".join(device.addresses)
        rows.append((name, since, state, _origin(device, names), device.version or "unknown", addresses))
    columns = ("DEVICE", "SINCE", "STATE", "ADDED BY", "VERSION", "ADDRESSES")
    common.output.result_table(devices, columns, rows, empty="You have no devices.")


@app.command
def remove(device: str, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Remove a device that you no longer use. For one that is lost or stolen, use `device lost`.

    Its login and transfers are revoked at once. So are your device invites, and homes that were copied from the device,
    except this one. Your access keys and group invites stay valid, and downloaded files stay on its disk.

    For example:

        trimaran device remove laptop

    Args:
        device: The device's name or peer id.
    """
    out = common.output
    # `removed` is the device's row from before the removal, `added` the devices that it may have added, and
    # `after` the access that it may still have. Each stays None if its lookup fails. None means unknown,
    # whereas an empty list means that there are none.
    removed = added = after = None
    client = common.client
    with suppress(TrimaranError):  # The removal fails with a more useful error.
        removed = next((own for own in client.devices.list() if device in (own.name, own.peer_id)), None)
    if removed:
        dry_run(out, lambda: client.devices.impact(removed.peer_id), yes=yes)
    confirm(f"Remove the device {device}, and the homes that were copied from it?", yes=yes)
    done = client.devices.remove(device)
    with suppress(TrimaranError):  # The device is removed even if these checks fail.
        added = _possibly_added_by(removed, client.devices.list()) if removed else None
        after = client.devices.residual_access()
    unconfirmed, trackers = (after.unconfirmed, after.trackers) if after else (None, None)
    out.result(
        {"revision": done.revision, "unconfirmed": unconfirmed, "trackers": trackers, "added": added},
        f"Removed the device {device}.",
    )
    note_unconfirmed_peers(out, unconfirmed, device)
    out.note(
        f"Your access keys and group invites stay valid. If {device} was stolen, revoke them: {command_line('passwd')}"
    )
    if added is None:
        out.note(
            f"Devices that {device} added still have access. To list them: {command_line('device list')}"
        )
    elif added:
        out.note(
            f"{device} may have added these devices. If it was stolen, declare each one lost that is newer than the theft, "
            "even if you recognize its name:"
        )
        for other in added:
            name = other.name or other.peer_id
            out.note(f"  {name}, since {format_time(other.since)}: {command_line('device lost', name)}")
    if trackers:
        _note_trackers(out, device, trackers)


@app.command
def lost(device: str, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Lock out a lost or stolen device, and print the invite for its replacement.

    The device's login and replicas are removed, and its user's access keys and unused invites are revoked. If it ran a tracker, that is removed too and the CA is rotated, which
    revokes all unused invites and all access keys of the cluster. For such a device, or for another user's, run this on a
    device with a tracker. The exit code is not 0 if the rotation failed; run the command again.

    For example:

        trimaran device lost ana/laptop

    Args:
        device: DEVICE, or USER/DEVICE for another user's (operators).
    """
    confirm(
        f"Permanently remove {device}, and revoke its user's invites and access keys? If it ran a tracker, everyone's are revoked.",
        yes=yes,
    )
    out = common.output
    report = common.client.devices.lost(device)
    out.result(report, report.link or f"{report.user} can invite the replacement from another device.")
    out.note(f"Removed {report.user}/{report.device}.")
    if report.is_ca_rotated:
        out.note(
            f"Removed its tracker {', '.join(report.node_ids)}, and rotated the CA.",
            "That revoked all access keys and unused invites, in every group. "
            f"Devices that used a key need a new one: {command_line('key create', 'GROUP', name='NAME')}",
            f"Older snapshots have the old CA, so save a new one: {command_line('cluster snapshot', 'FILE')}",
        )
    elif not report.node_ids:
        out.note("No tracker is recorded for it, so the CA was not rotated.")
    if report.expires_at:
        out.note(
            f"This invite logs one device in as {report.user}, until {format_time(report.expires_at)}. "
            f"On the replacement, run: {command_line('join')}"
        )
    out.note(*report.warnings)
    if report.node_ids and not report.is_ca_rotated:
        raise UnfinishedError(
            "The device is removed, but the CA was not rotated.", code="rotation-unfinished"
        )


def _origin(device: OwnDevice, names: dict[str, str]) -> str:
    origins = []
    if device.added_through:
        origins.append(f"{device.added_through} (removed)")
    if inviter := names.get(device.added_by or ""):
        origins.append(inviter)
    return ", from ".join(origins) or "-"


def _possibly_added_by(removed: OwnDevice, devices: list[OwnDevice]) -> list[OwnDevice]:
    """Return the devices that a thief of `removed` may have added, with an invite or with its password.

    `devices` must be the list from after the removal. By then, the trackers have changed the devices that
    `removed` invited: `added_through` is its name, and `added_by` is the peer id of its own inviter, if any.
    """
    found = {
        device.peer_id
        for device in devices
        if device.added_through == (removed.name or removed.peer_id)
        # A newer device without an inviter may have logged in with a stolen password. The times are RFC 3339
        # strings in UTC, so they sort as text.
        or (not device.added_by and device.since >= removed.since)
    }
    # Add the devices that those devices added, transitively.
    while more := {device.peer_id for device in devices if device.added_by in found} - found:
        found |= more
    return [device for device in devices if device.peer_id in found and not device.current]


def _note_trackers(out: Output, device: str, trackers: dict[str, str]) -> None:
    """Explain how to evict a stolen tracker.

    The advice is conditional, because the removed device may have run any of the user's `trackers`, or none.
    """
    named = " or ".join(f"{node} ({url})" for node, url in trackers.items())
    node = next(iter(trackers)) if len(trackers) == 1 else "NODE"
    out.note(
        f"If {device} ran your tracker {named}, it has the CA key and still controls the cluster. "
        "To lock it out, run these commands on a device with another tracker:",
        f"  {command_line('cluster remove', node)}",
        f"  {command_line('cluster rotate-ca', stolen=True)}",
        f"Then check what a thief may have changed: {command_line('cluster log')}",
    )
