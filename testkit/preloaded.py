"""Imports what forked processes need. Only the fork server imports this module."""

import gc
import importlib
import os
import pkgutil
import random
import ssl

import trimaran_cli
from trimaran.text_files import decode_text
from trimaran_cli.cli.command_tree import COMMANDS, build_app

gc.set_threshold(50_000)  # The installed command does the same.
for name in (
    "cluster.raft.node",
    "encodings.idna",
    "peer.daemon.on_demand",
    "testkit.forked_cli",
    *(module.name for module in pkgutil.walk_packages(trimaran_cli.__path__, "trimaran_cli.")),
):
    importlib.import_module(name)
# Every process would otherwise build its command's parser, fill the caches of `typing` and initialize OpenSSL.
for commands in COMMANDS.values():
    for entry in commands:
        command = entry.split()[0]
        parser = build_app(command)[command]
        if parser.default_command is not None:
            parser.assemble_argument_collection()
ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
decode_text(b"chardet loads its models on first use")
# Each process must draw its own jitter, and Python reseeds only the global generator after a fork.
for candidate in gc.get_objects():
    if type(candidate) is random.Random:
        os.register_at_fork(after_in_child=candidate.seed)
# A collection in a child would write to every object, and so copy all the memory that the child shares.
gc.freeze()
