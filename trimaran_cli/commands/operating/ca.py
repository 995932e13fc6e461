"""The rotation of the cluster's certificate authority. `cluster.py` adds the command as `cluster ca rotate`."""

from __future__ import annotations

from cyclopts import App

from cluster.api.group_links import pin_of
from cluster.client.errors import Unavailable
from trimaran.errors import ConflictError, UnfinishedError
from trimaran.hints import command_line
from trimaran_cli.commands.arguments import OperatorFolder, Yes
from trimaran_cli.commands.questions import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import operator_client
from trimaran_cli.output import Output

app = App(name="ca", help="Replace the cluster's certificate authority.")


@app.command
async def rotate(
    *, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Replace the cluster's CA, so that a copy of its old key cannot pose as a tracker. The cluster serves meanwhile.

    All nodes must run. After an interruption, run the command again. Running peers take the new CA within minutes, the
    others at their next start. Invitations and links of `trimaran invite` that were not used yet stop working.
    """
    confirm("Replace the cluster's CA, and end all links that were not used yet?", yes=yes)
    out = Output.of(common)
    async with operator_client(common, operator) as client:
        nodes = sorted((await client.list_nodes()).nodes, key=lambda node: node.id)
        try:
            _check_versions({node.id: (await client.status(at=node.address)).version for node in nodes})
            key_pem = (await client.next_ca(nodes[0].address)).key_pem
            for node in nodes:
                await client.use_ca(node.address, key_pem, publish=False)
                out.note(f"{node.id} has certificates of the new CA.")
            for node in nodes:
                await client.use_ca(node.address, key_pem, publish=True)
        except Unavailable as error:
            raise UnfinishedError(
                f"The rotation is not finished, and the cluster serves as before: {error.message.rstrip('.')}.",
                code="rotation-unfinished",
                hint=f"Start that node. If it is lost, or has missed an earlier rotation, remove it with `{command_line('cluster remove', 'NODE')}`. "
                "Then run this command again.",
            ) from error
        await client.status()  # replaces this operator's copy of the CA
    out.answer(
        {"pin": pin_of(key_pem), "nodes": [node.id for node in nodes]},
        f"The cluster has a new CA. Older snapshots have the old one, so save one now: {command_line('cluster snapshot save', 'FILE')}",
    )


def _check_versions(versions: dict[str, str]) -> None:
    if len(set(versions.values())) > 1:
        listed = ", ".join(f"{node_id} {version}" for node_id, version in versions.items())
        raise ConflictError(
            f"The nodes run different versions: {listed}. Nothing was done.",
            code="conflict",
            hint="Finish the upgrade first.",
        )
