"""The operators of the cluster, and the log of what they did: `trimaran tracker operator` and `trimaran cluster operators`.

`tracker.py` and `cluster.py` have these commands among theirs.
"""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from peer.background.tracker import note_folder
from state_machine.timestamps import rfc3339
from trimaran.errors import usage_error
from trimaran.formatting import format_parameters, format_time
from trimaran.hints import command_line
from trimaran_cli.commands.arguments import DataDir, OperatorFolder, Yes
from trimaran_cli.commands.questions import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions, login_name
from trimaran_cli.operator_access import given_or_own_node_folder, make_operator, operator_client
from trimaran_cli.output import Output

tracker_app = App(name="operator", help="Make operators of the cluster, with the data folder of any member.")
cluster_app = App(name="operators", help="List the operators of the cluster, and revoke them.")

WARNING_MS = 90 * 86_400_000


@tracker_app.command
async def new(
    *,
    data_dir: DataDir = "",
    name: Annotated[
        str, Parameter(help="The operator's name in lists and in the log (your user name).")
    ] = "",
    output: Annotated[
        str,
        Parameter(
            name=["--output", "-o"], metavar="DIR", help="A new folder for the certificate and its key."
        ),
    ] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make an operator of the cluster, with the data folder of any member. At least one tracker must run, with a quorum.

    Without `--output`, the certificate is written to the node's data folder, and removing the node revokes the operator. Copy
    an output folder to the operator's computer, and name it there with `--operator DIR`.

    Without `--data-dir`, it takes the tracker that `trimaran start` or `join` made in this home.
    """
    node_folder = given_or_own_node_folder(common, data_dir)
    folder = Path(output).expanduser().absolute() if output else None
    operator = await make_operator(common, node_folder, name or login_name(), folder)
    if folder is None:
        note_folder(common.home_folder, node_folder)
    ends = format_time(rfc3339(operator.expires_at_ms))
    out = Output.of(common)
    place = folder or node_folder
    out.answer(
        {
            "name": operator.name,
            "key": operator.key,
            "folder": str(place),
            "expires_at_ms": operator.expires_at_ms,
        },
        f"{operator.name} is an operator until {ends}. The certificate is in {place}.",
    )


@cluster_app.default
async def operators(*, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS) -> None:
    """List the operators, also those that were revoked."""
    async with operator_client(common, operator) as client:
        answer = await client.list_operators()
    now_ms = datetime.now(UTC).timestamp() * 1000

    def state(revoked_at_ms: int | None, expires_at_ms: int) -> str:
        if revoked_at_ms:
            return f"revoked {format_time(rfc3339(revoked_at_ms))}"
        if expires_at_ms < now_ms:
            return "ended"
        return "ends soon" if expires_at_ms < now_ms + WARNING_MS else "active"

    Output.of(common).answer_table(
        {"operators": answer.operators},
        ("OPERATOR", "KEY", "STATE", "ENDS", "KEPT ON"),
        [
            (
                each.name,
                each.key[:12],
                state(each.revoked_at_ms, each.expires_at_ms),
                format_time(rfc3339(each.expires_at_ms)),
                each.node_id or "-",
            )
            for each in answer.operators
        ],
        empty="No operator is listed yet.",
    )


@cluster_app.command
async def revoke(
    operator_key: Annotated[str, Parameter(help="The operator's name, or the beginning of the key.")],
    /,
    *,
    operator: OperatorFolder = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Revoke an operator for good. The certificate is refused from then on, and all unused invitations end."""
    confirm(f"Revoke the operator {operator_key} for good?", yes=yes)
    async with operator_client(common, operator) as client:
        found = [
            each
            for each in (await client.list_operators()).operators
            if not each.revoked_at_ms and (each.name == operator_key or each.key.startswith(operator_key))
        ]
        if len(found) != 1:
            problem = "Several operators have" if found else "No operator has"
            raise usage_error(
                f"{problem} the name or key {operator_key!r}.",
                f"See the keys: {command_line('cluster operators')}",
            )
        done = await client.revoke_operator(found[0].key)
    Output.of(common).answer(
        {"revision": done.revision, "key": found[0].key}, f"{found[0].name} is no longer an operator."
    )


async def show_log(
    *,
    limit: Annotated[int, Parameter(help="Show only so many acts.")] = 100,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Show what operators did: when, who, from which address, and how it ended. The latest act is first.

    The cluster keeps 10,000 acts. The outcome is unknown if the node failed meanwhile.
    """
    async with operator_client(common, operator) as client:
        answer = await client.operators_log(limit=max(1, limit))
    Output.of(common).answer_table(
        {"acts": answer.acts},
        ("TIME", "OPERATOR", "ADDRESS", "ACT", "DETAILS", "OUTCOME"),
        [
            (
                format_time(rfc3339(act.at_ms)),
                act.who,
                act.address,
                act.action.replace("_", " "),
                format_parameters(act.parameters),
                act.outcome or "unknown",
            )
            for act in answer.acts
        ],
        empty="No operator did anything yet.",
    )
