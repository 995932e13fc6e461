"""Processes that start with their modules loaded, for tests that need hundreds of short ones.

Python has only one fork server for each process, so this is the only list of what it loads.
"""

from __future__ import annotations

import multiprocessing

FORK_SERVER = multiprocessing.get_context("forkserver")
FORK_SERVER.set_forkserver_preload(
    [
        "cluster.client.client",
        "cluster.raft.node",
        "peer.session.local",
        "trimaran.cli.command_tree",
        "trimaran.cli.main",
        "trimaran.commands.accounts",
        "trimaran.commands.downloads",
        "trimaran.commands.files",
        "trimaran.commands.first_steps.invite",
        "trimaran.commands.first_steps.join",
        "trimaran.commands.first_steps.link_use",
        "trimaran.commands.first_steps.status",
        "trimaran.commands.groups",
        "trimaran.commands.operating.cluster",
        "trimaran.commands.peer",
    ]
)
