"""The cluster for its operators: its state, nodes and leader, and who may register.

`cli/main.py` calls the function of the command that the user gave.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Literal

from cyclopts import App, Parameter

from cluster.api.types import AddNodeBody
from cluster.client.errors import TrackerError, Unavailable
from peer.errors import translate_tracker_error
from peer.home.account import tracker_client
from state_machine.limits import Quota
from trimaran.errors import Exit, usage_error
from trimaran.hints import command_line
from trimaran_cli.commands.arguments import (
    InvitationSeconds,
    NodeHttp,
    NodeRaft,
    OperatorFolder,
    PasswordFromStdin,
    UserName,
    Yes,
)
from trimaran_cli.commands.passwords import new_password
from trimaran_cli.commands.questions import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import operator_client, with_noted_cluster
from trimaran_cli.output import Output

from . import ca
from .cluster_status import fetch_status, print_status, status_document
from .operators import cluster_app, show_log
from .recovery import snapshots
from .users import app as users_app

app = App(name="cluster", help="Show the state of the cluster, and manage it as an operator.")
app.command(snapshots.app)
app.command(cluster_app)
app.command(show_log, name="log")
app.command(users_app)
app.command(ca.app)

NodeId = Annotated[str, Parameter(help="The node's id, like n1.")]


@app.command
async def status(*, common: CommonOptions = DEFAULTS) -> int:
    """Show the quorum, the leader and all nodes, and whether one more node may fail. You need not be signed in.

    Without a quorum the exit code is 6.
    """
    async with tracker_client(with_noted_cluster(common)) as client:
        try:
            status = await fetch_status(client, node_seconds_max=2.0)
        except Unavailable as error:
            shown = translate_tracker_error(error)
            if error.code == "cluster-unavailable":  # the usual hint is to run this command
                shown.hint = (
                    "The trackers' computers may be off, or in another network. If they have moved, ask for a new link "
                    f"to a group, and use it with `{command_line('join')}`. If you run a tracker yourself, start it: "
                    f"{command_line('tracker run', data_dir='DIR')}"
                )
            raise shown from error
    out = Output.of(common)
    out.answer(status_document(status), lambda: print_status(out, status))
    return Exit.DONE if status.has_quorum else Exit.CLUSTER_UNAVAILABLE


@app.command
async def watch(
    *,
    interval_seconds: Annotated[float, Parameter(help="The time between two looks at the cluster.")] = 0.5,
    count: Annotated[int, Parameter(help="End after this many changes; 0 watches until Ctrl-C.")] = 0,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Print the state of the cluster, and print it again whenever the leader, the term, the quorum or a node changes."""
    if interval_seconds <= 0:
        raise usage_error("--interval-seconds must be positive.")
    out = Output.of(common)
    last: object = None
    printed = 0
    async with tracker_client(with_noted_cluster(common)) as client:
        while True:
            try:
                status = await fetch_status(client, node_seconds_max=1.0)
            except TrackerError as error:
                if last is None:
                    raise
                if last != error.code:
                    out.note(f"No node answers: {error.message}")
                last = error.code
            else:
                nodes = tuple((node.view.id, node.role, node.unready_reason) for node in status.nodes)
                current = status.has_quorum, status.leader, status.latest.term, nodes
                if current != last:
                    out.answer(status_document(status), lambda status=status: print_status(out, status))  # type: ignore[misc]
                    printed += 1
                last = current
            if count and printed >= count:
                return
            await asyncio.sleep(interval_seconds)


@app.command
async def add(
    node_id: NodeId,
    /,
    *,
    http: NodeHttp,
    raft: NodeRaft,
    key_fingerprint: Annotated[str, Parameter(metavar="HEX", help="SHA-256 of the node's public key.")],
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Add a node whose key exists already. Usually `tracker invite` and `tracker init --join` are simpler."""
    body = AddNodeBody(id=node_id, raft=raft, http=http, key_fingerprint=key_fingerprint)
    async with operator_client(common, operator) as client:
        done = await client.add_node(body)
    Output.of(common).answer({"revision": done.revision}, f"{node_id} is a node of the cluster.")


@app.command
async def remove(
    node_id: NodeId, /, *, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Remove a node for good. It stops, and cannot join again with the same data folder.

    Operators whose certificates are in that folder are revoked, except the one who runs this command.
    """
    confirm(f"Remove the node {node_id} for good?", yes=yes)
    async with operator_client(common, operator) as client:
        done = await client.remove_node(node_id)
    out = Output.of(common)
    out.answer(
        {"revision": done.revision, "revoked_operators": done.revoked_operators},
        f"{node_id} is no longer a node of the cluster.",
    )
    if done.revoked_operators:
        out.note(f"Revoked, because their keys were on {node_id}: {', '.join(done.revoked_operators)}")
    if not common.insecure:
        out.note(
            f"Its disk has the CA's key. If others may read that disk, run: {command_line('cluster ca rotate')}"
        )


@app.command
async def transfer(
    node_id: Annotated[str, Parameter(help="The new leader; else the node with the longest log.")] = "",
    /,
    *,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make another node the leader, without an election."""
    async with operator_client(common, operator) as client:
        done = await client.transfer_leadership(node_id or None)
    Output.of(common).answer({"revision": done.revision}, f"The leader is {done.leader or node_id}.")


@app.command
async def policy(
    registration: Annotated[Literal["open", "invitation"], Parameter(help="Who may register.")],
    /,
    *,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Choose who may register: anybody (open), or only people with an invitation or a link. Links stay valid."""
    async with operator_client(common, operator) as client:
        done = await client.set_policy(registration)
    Output.of(common).answer({"revision": done.revision}, f"Registration: {registration}.")


@app.command
async def quotas(
    name: Annotated[Quota | None, Parameter(help="The quota to change.")] = None,
    value: Annotated[int | None, Parameter(help="Its new value.")] = None,
    /,
    *,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Show the quotas, or change one. They are equal on all nodes. A lower quota removes nothing that exists."""
    async with operator_client(common, operator) as client:
        if name is not None and value is not None:
            await client.set_quota(name, value)
        found = (await client.show_quotas()).quotas
    Output.of(common).answer_table(found, ("QUOTA", "VALUE"), list(found.items()), empty="")


@app.command
async def invitation(
    *,
    valid_seconds: InvitationSeconds = 7 * 86_400,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Create an invitation with which one user can register. It is valid for a week unless you choose another time.

    The user runs: `trimaran register USER --invitation INVITATION`
    """
    async with operator_client(common, operator) as client:
        answer = await client.create_invitation(valid_seconds=valid_seconds)
    Output.of(common).answer(
        {"invitation": answer.invitation, "revision": answer.revision}, answer.invitation
    )


@app.command
async def reset_password(
    user: UserName,
    /,
    *,
    password_stdin: PasswordFromStdin = False,
    operator: OperatorFolder = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Set a new password for a user who lost theirs. All sessions of the account end.

    You type the new password, or set TRIMARAN_NEW_PASSWORD, or use --password-stdin.
    """
    confirm(f"Replace the password of {user}, and end all sessions of the account?", yes=yes)
    password = new_password(password_stdin)
    async with operator_client(common, operator) as client:
        done = await client.reset_password(user, password)
    Output.of(common).answer(
        {"revision": done.revision}, f"{user} has a new password, and must sign in again with it."
    )
