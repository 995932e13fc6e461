"""A fork server for `trimaran` commands, which the Python of the release under test runs as a script.

Imports would otherwise take most of a run's time. This is the only module of the campaign that imports the product.
Each line of stdin is a JSON request, and each line of stdout is the pid of the new process. A process is forked
twice, so that it becomes a child of the run, which is the init process of its PID namespace.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import pkgutil
import random
import sys
from typing import Any, NoReturn

import trimaran_cli
from peer import settings
from trimaran.__main__ import main as run_command
from trimaran_cli.cli.command_tree import build_app


def preload() -> None:
    packages = pkgutil.walk_packages(trimaran_cli.__path__, "trimaran_cli.")
    for name in ("cluster.raft.node", "peer.daemon.on_demand", *(module.name for module in packages)):
        importlib.import_module(name)
    build_app("sync")["sync"]["list"].assemble_argument_collection()  # This fills the caches of `typing`.
    # A minute passes in half a second. The hourly scan stays hourly, so it cannot hide a fault of the file watcher.
    settings.DEFAULT_TIMINGS = settings.Timings(
        debounce_seconds=0.05,
        settle_seconds=0.15,
        rescan_seconds=0.5,
        rescan_pause_factor=1.0,
        give_up_seconds=3.0,
    )
    for candidate in gc.get_objects():
        if type(candidate) is random.Random:  # Python reseeds only the global generator after a fork.
            os.register_at_fork(after_in_child=candidate.seed)
    gc.freeze()


def become(request: dict[str, Any]) -> NoReturn:
    os.setsid()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for number, stream in ((1, "stdout"), (2, "stderr")):
        os.dup2(os.open(request[stream], os.O_WRONLY | os.O_CREAT | os.O_APPEND), number)
    os.chdir(request["environment"].get("PWD", "."))
    os.environ.update(request["environment"])
    sys.argv = ["trimaran", *request["arguments"]]
    run_command()
    os._exit(1)


def main() -> None:
    gc.set_threshold(50_000)
    preload()
    for line in sys.stdin:
        reading, writing = os.pipe()
        if not (parent := os.fork()):
            if pid := os.fork():
                os.write(writing, str(pid).encode())
                os._exit(0)
            os.close(reading)
            os.close(writing)
            become(json.loads(line))
        os.waitpid(parent, 0)
        print(int(os.read(reading, 20)), flush=True)
        os.close(reading)
        os.close(writing)


if __name__ == "__main__":
    main()
