"""The `cluster` commands.

These commands call the nodes directly over HTTP, and all but `status` need an operator's certificate.
"""

from __future__ import annotations

import asyncio
import functools
import os
import sys
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from cyclopts import App, Parameter

from cluster.client import ca_rotation
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.data_folder import DataFolder
from cluster.node.recovery.saved_snapshots import PASSPHRASE_VARIABLE, SUFFIX, remove_older, save_snapshot
from cluster.node.recovery.saved_state import read_snapshot, snapshot_summary
from peer.home.account import tracker_client
from peer.rpc.admin.health import check_trackers
from state_machine.commands.users import QuotaValue, Registration
from state_machine.limits import Quota
from state_machine.schema.timestamps import rfc3339
from trimaran.errors import ConflictError, Exit, UnavailableError, usage_error
from trimaran.formatting import add_replica_command, format_parameters, format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.key_directories import make_key_directory
from trimaran.network.addresses import is_private_url
from trimaran_cli.commands.common.arguments import BasePort, GroupName, OperatorFolder, Yes
from trimaran_cli.commands.common.clusters import note_other_clusters
from trimaran_cli.commands.common.prompts import ask_link, confirm
from trimaran_cli.commands.start import suggest_autostart
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import (
    operator_client,
    operator_folder,
    remembered_node_certificate,
    with_remembered_cluster,
)
from trimaran_cli.output import Output, problem_lines

from . import cluster_operator, cluster_user
from .cluster_status import print_status

app = App(name="cluster", help="Show the state of the cluster, and manage it as an operator.")
app.command(cluster_user.app)
app.command(cluster_operator.app)

WATCH_INTERVAL_SECONDS = 0.5


@app.command
async def status(*, watch: bool = False, count: int = 0, common: CommonOptions = DEFAULTS) -> int:
    """Show the quorum, the leader and every node, and whether the cluster tolerates another failure.

    LAG is the number of committed log entries that a node has yet to apply. You need not be logged in. The exit code is 6 if there is no quorum.

    For example:

        trimaran cluster status
        trimaran cluster status --watch

    Args:
        watch: Print it again whenever the leader, the quorum or a node changes.
        count: With --watch, exit after printing it this many times.
    """
    try:
        return await _poll_status(common, watch=watch, count=count)
    except asyncio.CancelledError:
        if not watch:
            raise
        return Exit.DONE  # Ctrl-C is the normal way to stop watching.


async def _poll_status(common: CommonOptions, *, watch: bool, count: int) -> int:
    out = common.output
    # What the previous poll saw: a summary of the status, or the code of its outage. Only changes are printed.
    last_seen: object = None
    printed = 0
    note_other_clusters(common)
    options = with_remembered_cluster(common)
    # On a node's own machine, its certificate also shows what only operators may see.
    certificate = None if common.tracker_urls else remembered_node_certificate(common)
    async with tracker_client(options, certificate=certificate) as client:
        while True:
            health = await check_trackers(
                client, options, is_operator=certificate is not None, node_seconds=1.0 if watch else 2.0
            )
            if (current := health.cluster) is None:
                outage = health.problems[0]
                if not printed:  # An outage ends the command only on the first poll.
                    raise UnavailableError(
                        outage.cause,
                        code="cluster-unavailable",
                        hint=outage.remedy,
                        details=tuple(outage.details),
                    )
                if last_seen != outage.code:
                    out.clear_screen()
                    out.note(*problem_lines(outage))
                last_seen = outage.code
            else:
                nodes = [(node.id, node.role, node.reason, node.disk) for node in current.nodes]
                seen = current.quorum, current.leader, current.term, nodes
                # A terminal is redrawn in place, so it can also follow the log indexes.
                if seen != last_seen or out.is_terminal:
                    if watch:
                        out.clear_screen()
                    out.result(current, functools.partial(print_status, out, current))
                printed += seen != last_seen
                last_seen = seen
                # The default `count` of 0 is never reached, so the watch runs until Ctrl-C.
                if not watch or printed == count:
                    return Exit.DONE if current.quorum else Exit.CLUSTER_UNAVAILABLE
            await asyncio.sleep(WATCH_INTERVAL_SECONDS)


@app.command
async def config(
    key: Literal["registration", Quota] | None = None,
    value: str | None = None,
    /,
    *,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Show or change the cluster's settings.

    `registration` is `open` to anyone, or by `invitation` only. The other settings are quotas. Lowering a quota removes
    nothing that exists.

    For example:

        trimaran cluster config
        trimaran cluster config registration invitation
        trimaran cluster config groups_per_user 10

    Args:
        key: The setting to show or change. By default, show all.
        value: The new value.
    """
    async with operator_client(common, operator) as client:
        if key is not None and value is not None:
            await _change_setting(client, key, value)
        shown = await client.show_quotas()
    settings = {"registration": shown.registration, **shown.quotas}
    if key is not None:
        settings = {key: settings[key]}
    common.output.result_table(settings, ("SETTING", "VALUE"), settings.items(), empty="")


async def _change_setting(client: TrackerClient, key: Literal["registration", Quota], value: str) -> None:
    try:
        if key == "registration":
            await client.set_policy(msgspec.convert(value, Registration))
        else:
            await client.set_quota(key, msgspec.convert(value, QuotaValue, strict=False))
    except msgspec.ValidationError:
        raise usage_error(
            f"{value!r} is not a valid value for {key}. Nothing was changed.",
            f"The settings are described in: {command_line('cluster config', help=True)}",
        ) from None


@app.command
async def log(*, limit: int = 100, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS) -> None:
    """Show the audit log of the operators, newest entry first.

    The cluster keeps 10,000 entries. An outcome is unknown if the node failed during the operation.

    For example:

        trimaran cluster log --limit 20

    Args:
        limit: Show at most this many entries (100).
    """
    async with operator_client(common, operator) as client:
        entries = (await client.operators_log(limit=max(1, limit))).entries
    common.output.result_table(
        {"entries": entries},
        ("TIME", "OPERATOR", "ADDRESS", "ACTION", "DETAILS", "OUTCOME"),
        [
            (
                format_time(rfc3339(entry.at_ms)),
                entry.who,
                entry.address,
                entry.action.replace("_", " "),
                format_parameters(entry.parameters),
                entry.outcome or "unknown",
            )
            for entry in entries
        ],
        empty="The log is empty.",
    )


@app.command
async def confirm_access(
    *, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """List everything that has access, and confirm the list after the tracker has gone back in time.

    A tracker that was restored from a file backup has forgotten the removals since then. Repeat them with `member
    remove`, `member role`, `key revoke`, `invite revoke`, `device remove` or `cluster user disable`, and then confirm the list. That ends the warning in
    `status` and the web UI. Without a terminal, the command only prints the list unless you add `--yes`.

    For example:

        trimaran cluster confirm-access
    """
    # `--quiet` must not hide a list that the operator has to confirm.
    out = common.output if yes else Output()
    async with operator_client(common, operator) as client:
        entries = (await client.list_access()).entries
        out.note("These have access:", *(f"  {entry}" for entry in entries))
        hint = (
            "Members and keys can read a group's files. Remove those that must not, with "
            f"`{command_line('member remove', 'GROUP', 'USER')}` or `{command_line('key revoke', 'GROUP', 'NAME')}`."
        )
        if not yes and not sys.stdin.isatty():
            raise usage_error(
                "The access list needs your confirmation. Nothing was done.", f"{hint} Then add --yes."
            )
        confirm(f"{hint} Should all entries above have access?", yes=yes)
        if (await client.list_access()).entries != entries:
            raise ConflictError(
                "The access list has changed meanwhile. Nothing was confirmed.",
                code="conflict",
                hint=f"Review it again: {command_line('cluster confirm-access')}",
            )
        await client.confirm_access()
    common.output.result({"entries": entries}, "The access list is confirmed.")


@app.command
async def remove(
    node_id: str, /, *, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Permanently remove a node. It stops, and cannot rejoin with the same data directory.

    Operators whose certificates are in that directory are revoked, except the one who runs this command.

    For example:

        trimaran cluster remove n3

    Args:
        node_id: The node's id, like n1.
    """
    confirm(f"Permanently remove the node {node_id}?", yes=yes)
    async with operator_client(common, operator) as client:
        done = await client.remove_node(node_id)
    out = common.output
    out.result(
        {"revision": done.revision, "revoked_operators": done.revoked_operators},
        f"Removed {node_id} from the cluster.",
    )
    if done.revoked_operators:
        out.note(f"Revoked the operators whose keys were on {node_id}: {', '.join(done.revoked_operators)}")
    out.note(
        f"Its disk has the CA key. If others can read that disk, run: {command_line('cluster rotate-ca', stolen=True)}"
    )


@app.command
async def move_leader(
    node_id: str = "", /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """Transfer the Raft leadership to another node.

    For example:

        trimaran cluster move-leader n2

    Args:
        node_id: The new leader. By default, the node with the longest log.
    """
    async with operator_client(common, operator) as client:
        done = await client.transfer_leadership(node_id or None)
    common.output.result({"revision": done.revision}, f"The leader is {done.leader or node_id}.")


@app.command
async def snapshot(
    file: str,
    /,
    *,
    with_keys: bool = False,
    keep: Annotated[int, Parameter(metavar="COUNT")] = 0,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Back up the cluster's state to a file, while the cluster keeps serving.

    The snapshot has every committed change, but neither the shared files nor the nodes' keys. The file appears only when
    it is complete. Verify it with `trimaran tracker doctor FILE`, and restore it with `trimaran tracker restore FILE`.

    For example:

        trimaran cluster snapshot backups/ --with-keys --keep 30

    Args:
        file: The new file, or a directory (DIR/) in which to save it under a timestamp.
        with_keys: Include the CA key, encrypted with the passphrase in TRIMARAN_SNAPSHOT_PASSPHRASE.
        keep: Then delete all but this many of the cluster's snapshots there.
    """
    out = common.output
    folder = operator_folder(common, operator)
    ca_key = DataFolder(folder).ca_key if with_keys else None
    passphrase = os.environ.get(PASSPHRASE_VARIABLE, "")
    if ca_key is not None and not passphrase:
        raise usage_error(
            f"There is no passphrase in {PASSPHRASE_VARIABLE}.",
            "Set it, and store it apart from the snapshots.",
        )
    if ca_key is not None and not ca_key.exists():
        raise usage_error(
            f"There is no CA key in {folder}.", "Run this on a machine with a node's data directory."
        )
    target = Path(file).expanduser()
    # A trailing slash names a directory. So does `--keep`, unless the name has the suffix of a snapshot.
    if not target.exists() and (file.endswith("/") or (keep > 0 and target.suffix != SUFFIX)):
        make_key_directory(target)
    async with operator_client(common, operator) as client:
        path, about = await save_snapshot(client, target, ca_key=ca_key, passphrase=passphrase)
        # Only a snapshot that loads counts as a backup and replaces older ones. This raises if it does not.
        about, state = read_snapshot(path)
        try:
            # This adds an entry to the audit log, from which `tracker doctor` learns of the last backup.
            await client.confirm_snapshot()
        except TrackerError as error:
            out.note(f"The cluster has not recorded this snapshot: {error.message}")
    removed = remove_older(path, about.cluster_id, keep) if keep > 0 else []
    out.result(
        snapshot_summary(path, about, state) | {"removed": [str(older) for older in removed]},
        f"Saved revision {about.revision} in {path}.",
    )
    if about.ca_pem and not with_keys:
        out.note("A restore also needs the CA key. Keep a copy of a node's ca/ca.key, or use --with-keys.")


@app.command
async def rotate_ca(
    *, stolen: bool = False, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Replace the cluster's CA, so that a leaked key cannot be used to impersonate a tracker.

    All nodes must be running, and keep serving. After an interruption, run the command again. Online peers switch to the
    new CA within minutes, and the others when they next start. All unused invites are revoked. Devices that are
    logged in with an access key keep working, but new ones need a new key.

    For example:

        trimaran cluster rotate-ca

    Args:
        stolen: The old key may be stolen: also revoke all access keys, which a thief can create.
    """
    revoked = "all unused invites and all access keys" if stolen else "all unused invites"
    confirm(f"Replace the cluster's CA, and revoke {revoked}?", yes=yes)
    out = common.output
    async with operator_client(common, operator, pins_own_node=True) as client:
        await client.pin([node.key_fingerprint for node in (await client.list_nodes()).nodes])
        pin, node_ids = await ca_rotation.rotate_ca(client, out.note, is_planned=not stolen)
    out.result(
        {"pin": pin, "nodes": node_ids},
        f"The cluster has a new CA. Older snapshots have the old one, so save a new one: {command_line('cluster snapshot', 'FILE')}",
    )
    if stolen:
        out.note(ca_rotation.stolen_tracker_warning())
    else:
        out.note(
            "Access keys stay valid on the devices that already use them. If a tracker was stolen, revoke them: "
            + command_line("cluster rotate-ca", stolen=True)
        )


@app.command
def offer(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Offer to run a tracker on this device.

    With trackers on three devices, any two that are on keep syncing, if one of them accepts connections from the other.
    For that, set `map_port` or `advertise` with `trimaran config`. A tracker stores no files. It starts when an
    operator in the group approves it.

    For example:

        trimaran cluster offer crew
    """
    done = common.client.devices.offer_tracker(group)
    common.output.result(
        done,
        f"The tracker starts when an operator approves it. The operator finds the command in: {command_line('status')}",
    )


@app.command
def approve(group: GroupName, device: str, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Approve a device's offer to run a tracker.

    The device gets the private key of the cluster's CA, and its user becomes an operator, who has full control of all
    accounts and groups. Run this on a device with a tracker.

    For example:

        trimaran cluster approve crew ben/laptop

    Args:
        device: USER/DEVICE, or a peer id.
    """
    confirm(f"Give {device} the CA key, and with it full control of all accounts and groups?", yes=yes)
    done = common.client.devices.approve_tracker(group, device)
    common.output.result(done, f"{device} now gets the CA key, and starts a tracker.")


@app.command
def reject(group: GroupName, device: str, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Reject or withdraw an offer to run a tracker.

    This also revokes an approval, if the tracker has not joined yet. Admins and the device's user can run it.

    For example:

        trimaran cluster reject crew ben/laptop

    Args:
        device: USER/DEVICE, or a peer id.
    """
    done = common.client.devices.reject_tracker(group, device)
    common.output.result(done, f"Removed the offer of {device}.")


@app.command
def leave(*, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Stop running a tracker on this device.

    The tracker is removed from the cluster, and its data and its copy of the CA key are deleted. This device keeps
    syncing, and you stay in your groups. It must be able to connect to another tracker.

    For example:

        trimaran cluster leave
    """
    confirm("Remove this device's tracker from the cluster, and delete its data?", yes=yes)
    result = common.client.devices.stop_tracker()
    lines = [f"This device no longer runs a tracker. The trackers are: {', '.join(result.remaining)}"]
    if len(result.remaining) == 2:
        lines.append("Sync now needs both of them to be on. Add a third, or let one more leave.")
    common.output.result(result, lines)


@app.command
def take_over(link: str = "", /, *, base_port: BasePort = 0, common: CommonOptions = DEFAULTS) -> None:
    """Move the cluster's only tracker to this device.

    Run it on a device that stays on, with an invite from `trimaran invite create --tracker`. This device joins, receives
    the state, and removes the old tracker. If it is interrupted, run it again.

    The two devices must be able to connect to each other until it ends, which is checked first. If this one is behind
    NAT, set `advertise` or `map_port` with `trimaran config`. If the old one has no open port, log in from there
    with `ssh -R 7999:localhost:7000`, and add `--trackers localhost:7999`.

    For example:

        trimaran cluster take-over

    Args:
        link: The tracker invite. Omit it to be prompted, which keeps it out of the shell history.
    """
    out = common.output
    if not link and not has_tracker(common.home_folder):
        link = os.environ.get("TRIMARAN_INVITE") or ask_link("Paste the tracker invite: ")
    result = common.client.take_over(link, tracker_port=base_port or None, on_note=out.note)
    lines = [
        f"This device runs the cluster's only tracker, at {', '.join(result.addresses)}. Run operator commands here.",
        "Members who are online follow now, and the others when they can connect to another member. "
        "Anyone who does not follow, or has an unused invite, needs a new one.",
        f"A tracker stores no files. To keep them available while all laptops are off: {add_replica_command('GROUP')}",
    ]
    if all(map(is_private_url, result.addresses)):
        lines.append(f"For members in other networks, open its port: {command_line('start', map_port=True)}")
    if result.access_keys:
        lines.append(
            f"Replace these access keys if they are older than the move, because new devices would not find the tracker with them: {', '.join(result.access_keys)}"
        )
    out.result(result, lines)
    suggest_autostart(out, common.home_folder)
