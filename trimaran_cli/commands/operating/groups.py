"""The groups of the cluster, for its operators. `cluster.py` adds these commands as `cluster groups`."""

from __future__ import annotations

from cyclopts import App

from trimaran_cli.commands.arguments import GroupName, OperatorFolder, UserName
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import operator_client
from trimaran_cli.output import Output

app = App(name="groups", help="See the groups of the cluster, and give them new owners.")


@app.command(name="list")
async def list_(*, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS) -> None:
    """List all groups."""
    async with operator_client(common, operator) as client:
        groups = (await client.list_all_groups()).groups
    rows = [(group.name, group.owner, group.members) for group in groups]
    Output.of(common).answer_table(
        groups, ("GROUP", "OWNER", "MEMBERS"), rows, empty="The cluster has no groups."
    )


@app.command
async def transfer(
    group: GroupName, user: UserName, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """Make a member the owner of a group, for example when its owner has left the team. The old owner becomes an admin."""
    async with operator_client(common, operator) as client:
        done = await client.assign_group(group, user)
    Output.of(common).answer({"revision": done.revision}, f"{user} owns {group}.")
