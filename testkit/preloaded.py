"""Imports what forked processes need. Only the fork server imports this module."""

import gc
import importlib
import pkgutil

import trimaran_cli

gc.set_threshold(50_000)  # The installed command does the same.
for name in (
    "cluster.raft.node",
    "peer.daemon.on_demand",
    "testkit.forked_cli",
    *(module.name for module in pkgutil.walk_packages(trimaran_cli.__path__, "trimaran_cli.")),
):
    importlib.import_module(name)
# A collection in a child would write to every object, and so copy all the memory that the child shares.
gc.freeze()
