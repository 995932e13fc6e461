"""The fork server that starts processes with their modules already imported, for tests that need hundreds.

Python allows only one fork server per process, so this list must cover all of its users.
"""

from __future__ import annotations

import multiprocessing

FORK_SERVER = multiprocessing.get_context("forkserver")
FORK_SERVER.set_forkserver_preload(
    [
        "cluster.client.client",
        "cluster.raft.node",
        "peer.daemon.on_demand",
        "trimaran_cli.cli.command_tree",
        "trimaran_cli.cli.main",
        "trimaran_cli.commands.access.accounts",
        "trimaran_cli.commands.files.transfer",
        "trimaran_cli.commands.files.share",
        "trimaran_cli.commands.access.invite",
        "trimaran_cli.commands.join",
        "trimaran_cli.commands.files.get",
        "trimaran_cli.commands.status",
        "trimaran_cli.commands.groups",
        "trimaran_cli.commands.operating.cluster",
    ]
)
