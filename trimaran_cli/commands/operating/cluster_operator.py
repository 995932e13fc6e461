"""The `cluster operator` commands.

An operator is identified by the key of a certificate, so names need not be unique. `add` authenticates with a node's
own certificate, so it works even if every operator is lost.
"""

from __future__ import annotations

import time
from typing import Annotated

from cyclopts import App, Parameter

from cluster.api.types import OperatorView
from peer.embedded_tracker.operator import issue_operator_certificate
from state_machine.schema.timestamps import rfc3339
from trimaran.errors import usage_error
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.home import expand_path, has_tracker, record_data_folder, tracker_folder
from trimaran_cli.commands.common.arguments import DataDir, OperatorFolder, Yes
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions, login_name
from trimaran_cli.operator_access import (
    WARNING,
    operator_client,
    with_cluster_of,
)

app = App(name="operator", help="Add, list and revoke the operators of the cluster.")


@app.command
async def add(
    *,
    data_dir: DataDir = "",
    name: str = "",
    output: Annotated[str, Parameter(alias="-o", metavar="DIR")] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Issue an operator certificate, authorized by any node's data directory. The cluster needs a quorum.

    The default node is this home's tracker. Without `--output`, the certificate is stored in the node's directory, and
    removing the node revokes it. Otherwise copy the output to the operator's machine, and use it with `--operator DIR`.

    For example:

        trimaran cluster operator add --data-dir /var/lib/trimaran --name ben -o ben

    Args:
        name: The operator's name in lists and logs (your login name).
        output: A new directory for the certificate and key.
    """
    name = name or login_name()
    if not data_dir and not has_tracker(common.home_folder):
        raise usage_error("This home has no tracker.", "Name the node's data folder with --data-dir.")
    node_folder = expand_path(data_dir or tracker_folder(common.home_folder))
    output_folder = expand_path(output) if output else None
    issued = await issue_operator_certificate(
        with_cluster_of(common, node_folder), node_folder, name, output_folder
    )
    if output_folder is None:
        record_data_folder(common.home_folder, node_folder)
    folder = output_folder or node_folder
    common.output.result(
        {"name": name, "key": issued.key, "folder": str(folder), "expires_at_ms": issued.expires_at_ms},
        f"{name} is an operator until {format_time(rfc3339(issued.expires_at_ms))}. The certificate is in {folder}.",
    )


@app.command(name="list")
async def list_operators(*, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS) -> None:
    """List the operators, including revoked ones.

    For example:

        trimaran cluster operator list
    """
    async with operator_client(common, operator) as client:
        operators = (await client.list_operators()).operators
    common.output.result_table(
        {"operators": operators},
        ("OPERATOR", "KEY", "STATE", "EXPIRES", "STORED ON"),
        [
            (row.name, row.key[:12], _state(row), format_time(rfc3339(row.expires_at_ms)), row.node_id or "-")
            for row in operators
        ],
        empty="There are no operators yet.",
    )


def _state(operator: OperatorView) -> str:
    if operator.revoked_at_ms:
        return f"revoked {format_time(rfc3339(operator.revoked_at_ms))}"
    seconds_left = operator.expires_at_ms / 1000 - time.time()
    if seconds_left < 0:
        return "expired"
    return "expires soon" if seconds_left < WARNING.total_seconds() else "active"


@app.command
async def revoke(
    name: str, /, *, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Permanently revoke an operator's certificate, and the unused invites that operators created.

    For example:

        trimaran cluster operator revoke ben

    Args:
        name: The operator's name, or a prefix of the key.
    """
    confirm(f"Permanently revoke the operator {name}?", yes=yes)
    async with operator_client(common, operator) as client:
        found = [
            row
            for row in (await client.list_operators()).operators
            if not row.revoked_at_ms and (row.name == name or (name and row.key.startswith(name)))
        ]
        if len(found) != 1:
            problem = "Several operators have" if found else "No operator has"
            raise usage_error(
                f"{problem} the name or key {name!r}.",
                f"To list the keys: {command_line('cluster operator list')}",
            )
        done = await client.revoke_operator(found[0].key)
    common.output.result(
        {"revision": done.revision, "key": found[0].key}, f"{found[0].name} is no longer an operator."
    )
