from __future__ import annotations

import os
import sys
from functools import partial
from typing import Annotated

from cyclopts import Parameter

from cluster.node.config import load_config
from cluster.node.recovery import rejoin as recovery
from trimaran.errors import usage_error
from trimaran.hints import command_line
from trimaran.home import expand_path, has_tracker, tracker_folder
from trimaran.system.ownership import reject_foreign_owner
from trimaran_cli.commands.common.arguments import Yes
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions


async def rejoin(
    directory: Annotated[str, Parameter(name="DIR")] = "",
    /,
    *,
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Discard the log of a node that has stopped because its log conflicts or is damaged, and get the cluster's.

    The other nodes must have a quorum without it, or all be online. The node keeps its id and keys, and votes again once it has caught up.
    Changes that only this node has are lost, including removals of members. To keep them, use `trimaran tracker restore`.

    For example:

        trimaran tracker rejoin
        trimaran tracker rejoin /var/lib/trimaran

    Args:
        directory: A stopped node's data directory (by default this home's tracker).
    """
    home, out = common.home_folder, common.output
    if not directory and not has_tracker(home):
        raise usage_error("Name a stopped node's data directory.", "Nothing was done.")
    if not yes and not sys.stdin.isatty():
        raise usage_error("Discarding the log needs your confirmation. Nothing was done.", "Add --yes.")
    path = expand_path(directory or tracker_folder(home))
    reject_foreign_owner(path)
    config = load_config(path, environment=os.environ)
    question = "Changes that only this node has will be lost, including removals of members. Discard its log?"
    old_log = await recovery.rejoin(config, partial(confirm, question, yes=yes))
    out.result(
        {"id": config.node_id, "data_dir": str(path), "old_log": str(old_log)},
        f"The node {config.node_id} will get its log from the other nodes. Its old one is in {old_log}",
    )
    out.note("Check that the members, devices and keys that you have removed are still removed.")
    if path.resolve() == tracker_folder(home).resolve():
        out.note(
            f"The tracker starts by itself while the daemon runs. Otherwise run: {command_line('start')}"
        )
    else:
        out.note(f"To start the node: {command_line('tracker run', data_dir=path)}")
