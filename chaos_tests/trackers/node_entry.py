"""The entry point of trackers in chaos tests: the real `run_node`, with patches that production code does not have.

    python -m chaos_tests.trackers.node_entry --data-dir DIR

State digests and leadership terms are logged to stderr as `RIG {json}` lines. Environment variables select the
other patches:

- `TRIMARAN_RIG_DIAL`: the proxy address of each other tracker, as `NODE=HOST:PORT,...`.
- `TRIMARAN_RIG_CORRECTIONS_OFF`: the Raft corrections to disable.
- `TRIMARAN_RIG_IDEMPOTENCY_CACHE_SIZE`: the size of the idempotency cache.
- `TRIMARAN_RIG_DESCRIPTORS`, `TRIMARAN_RIG_MEMORY_BYTES`: resource limits.
- `TRIMARAN_KILL_POINT`: the disk operation at which the process crashes.
- `SLOW_DISK_FILE`: the file that says how long each sync takes.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import json
import os
import resource
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import cluster.raft.node
from chaos_tests.simulation.corrections import WITHOUT
from chaos_tests.trackers.kill_points import VARIABLE, KillingDisk, KillPoint
from cluster.consensus import NodeInfo
from cluster.node.config import load_config
from cluster.node.errors import ConfigError, NodeError
from cluster.node.node import run_node
from cluster.raft.disk import FolderDisk
from cluster.raft.messages import AppendEntries, Message
from cluster.raft.transport.transport import Transport
from cluster.service.service import Service
from state_machine import limits
from state_machine.machine import StateMachine
from testkit.state_digest import state_digest
from testkit.trackers import slow_disk

DIGEST_EVERY_REVISIONS = 25
QUIET_SECONDS = 0.4


def dial_through(addresses: dict[str, str]) -> None:
    """Connect to the other trackers through the proxies."""
    original = Transport.dial

    def dial(self: Transport, node: NodeInfo) -> None:
        original(self, replace(node, raft=addresses.get(node.node_id, node.raft)))

    Transport.dial = dial  # type: ignore[method-assign]


def log_leadership() -> None:
    """Log each term in which this tracker sends entries as the leader."""
    original = Transport.send
    last_logged = -1

    def send(self: Transport, node_id: str, message: Message) -> bool:
        nonlocal last_logged
        if type(message) is AppendEntries and message.term != last_logged:
            last_logged = message.term
            sys.stderr.write(f'RIG {{"role": "led", "term": {last_logged}}}\n')
            sys.stderr.flush()
        return original(self, node_id, message)

    Transport.send = send  # type: ignore[method-assign]


def disable_corrections(names: str) -> None:
    """Disable the corrections in a comma-separated list. Raises `KeyError` for an unknown name."""
    known = {key.partition("-")[2]: correction for key, correction in WITHOUT.items()}
    for name in names.split(","):
        known[name].apply_patches()


def log_digests() -> None:
    """Log the state digest at the same revisions on every tracker, and whenever the state has been idle briefly."""
    original_apply, original_start = StateMachine.apply, Service.start

    def apply(self: StateMachine, commands: Sequence[bytes]) -> list[Any]:
        before = self.revision // DIGEST_EVERY_REVISIONS
        results = original_apply(self, commands)
        if self.revision // DIGEST_EVERY_REVISIONS != before:
            _log_digest(self)
        return results

    async def start(self: Service) -> None:
        await original_start(self)
        self._rig = asyncio.create_task(_log_digest_when_idle(self.machine))  # type: ignore[attr-defined]

    StateMachine.apply = apply  # type: ignore[method-assign]
    Service.start = start  # type: ignore[method-assign]


async def _log_digest_when_idle(machine: StateMachine) -> None:
    last_logged = -1
    while True:
        before = machine.revision
        await asyncio.sleep(QUIET_SECONDS)
        if machine.revision == before and before != last_logged:
            _log_digest(machine)
            last_logged = before


def _log_digest(machine: StateMachine) -> None:
    # A rejected request is cached without a new revision, so the newest entry of each queue identifies the log
    # position.
    newest = {request.queue: request.key for request in machine.state.requests}
    line = {
        "role": "", "term": 0, "revision": machine.revision, "digest": state_digest(machine).hex(),
        "idempotency_hash": hashlib.sha256(b"".join(newest.values())).hexdigest()[:32],
    }  # fmt: skip
    sys.stderr.write(f"RIG {json.dumps(line)}\n")
    sys.stderr.flush()


def arm_kill_point(point: KillPoint) -> None:
    """Make the process crash at this kill point."""
    vars(cluster.raft.node)["FolderDisk"] = lambda folder: KillingDisk(FolderDisk(folder), point)


def limit_idempotency_cache(requests: int) -> None:
    """Shrink the idempotency cache to keep snapshots small. All trackers must use the same size."""
    vars(limits)["CACHED_REQUESTS_MAX"] = requests


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos_tests.trackers.node_entry")
    parser.add_argument("--data-dir", type=Path, required=True)
    options = parser.parse_args()
    if addresses := os.environ.get("TRIMARAN_RIG_DIAL"):
        dial_through(dict(entry.split("=", 1) for entry in addresses.split(",")))
    if names := os.environ.get("TRIMARAN_RIG_CORRECTIONS_OFF"):
        disable_corrections(names)
    if requests := os.environ.get("TRIMARAN_RIG_IDEMPOTENCY_CACHE_SIZE"):
        limit_idempotency_cache(int(requests))
    if descriptors := os.environ.get("TRIMARAN_RIG_DESCRIPTORS"):
        resource.setrlimit(resource.RLIMIT_NOFILE, (int(descriptors), int(descriptors)))
    if memory := os.environ.get("TRIMARAN_RIG_MEMORY_BYTES"):
        resource.setrlimit(resource.RLIMIT_AS, (int(memory), int(memory)))
    if point := os.environ.get(VARIABLE):
        arm_kill_point(KillPoint.parse(point))
    if control_file := os.environ.get(slow_disk.VARIABLE):
        slow_disk.SlowDisk(Path(control_file)).install()
    log_digests()
    log_leadership()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_RIG_")}
    try:
        run_node(load_config(options.data_dir, environment=environment), lambda running: None)
    except (ConfigError, NodeError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
