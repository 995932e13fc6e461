"""The program that runs a tracker in chaos tests: the product's own `run_node`, with changes that the environment asks
for.

    python -m chaos_tests.trackers.node_entry --data-dir DIR

`TRIMARAN_RIG_DIAL` has the addresses of the proxies before the other trackers, `TRIMARAN_RIG_CORRECTIONS_OFF` the
corrections to leave out (`simulation/corrections.py`), `TRIMARAN_RIG_REQUESTS_KEPT` the number of remembered requests,
`TRIMARAN_RIG_DESCRIPTORS` and `TRIMARAN_RIG_MEMORY_BYTES` the limits of a small machine,
and `TRIMARAN_KILL_POINT` the step of disk work at which the process ends (`kill_points.py`). The program writes digests
of the state, and the terms that it leads, as lines `RIG {json}` to standard error. The product has none of these
switches.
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

DIGEST_EVERY_REVISIONS = 25
QUIET_SECONDS = 0.4


def dial_through(places: dict[str, str]) -> None:
    """Connect to the other trackers through the proxies."""
    plain = Transport.dial

    def dial(self: Transport, node: NodeInfo) -> None:
        plain(self, replace(node, raft=places.get(node.node_id, node.raft)))

    Transport.dial = dial  # type: ignore[method-assign]


def tell_leading() -> None:
    """Print each term in which this tracker sends entries as the leader."""
    plain = Transport.send
    told = -1

    def send(self: Transport, node_id: str, message: Message) -> bool:
        nonlocal told
        if type(message) is AppendEntries and message.term != told:
            told = message.term
            sys.stderr.write(f'RIG {{"role": "led", "term": {told}}}\n')
            sys.stderr.flush()
        return plain(self, node_id, message)

    Transport.send = send  # type: ignore[method-assign]


def put_wrong(names: str) -> None:
    """Leave out these corrections. Raises `KeyError` for an unknown name."""
    known = {key.partition("-")[2]: rig for key, rig in WITHOUT.items()}
    for name in names.split(","):
        known[name].put_wrong()


def tell_digests() -> None:
    """Print the digest of the state at the same revisions on every tracker, and whenever nothing has changed for a
    moment.
    """
    plain_apply, plain_start = StateMachine.apply, Service.start

    def apply(self: StateMachine, commands: Sequence[bytes]) -> list[Any]:
        before = self.revision // DIGEST_EVERY_REVISIONS
        results = plain_apply(self, commands)
        if self.revision // DIGEST_EVERY_REVISIONS != before:
            _tell(self)
        return results

    async def start(self: Service) -> None:
        await plain_start(self)
        self._rig = asyncio.create_task(_tell_when_quiet(self.machine))  # type: ignore[attr-defined]

    StateMachine.apply = apply  # type: ignore[method-assign]
    Service.start = start  # type: ignore[method-assign]


async def _tell_when_quiet(machine: StateMachine) -> None:
    told = -1
    while True:
        before = machine.revision
        await asyncio.sleep(QUIET_SECONDS)
        if machine.revision == before and before != told:
            _tell(machine)
            told = before


def _tell(machine: StateMachine) -> None:
    # A rejected request is cached without a new revision, so the newest entry of each queue marks the place in the log.
    newest = {request.queue: request.key for request in machine.state.requests}
    line = {
        "role": "", "term": 0, "revision": machine.revision, "digest": state_digest(machine).hex(),
        "remembered": hashlib.sha256(b"".join(newest.values())).hexdigest()[:32],
    }  # fmt: skip
    sys.stderr.write(f"RIG {json.dumps(line)}\n")
    sys.stderr.flush()


def end_at(point: KillPoint) -> None:
    """End the process at a step of the node's disk work."""
    vars(cluster.raft.node)["FolderDisk"] = lambda folder: KillingDisk(FolderDisk(folder), point)


def remember(requests: int) -> None:
    """Remember fewer requests, so that snapshots stay small. All trackers must have the same number."""
    vars(limits)["REQUESTS_KEPT_MAX"] = requests


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos_tests.trackers.node_entry")
    parser.add_argument("--data-dir", type=Path, required=True)
    options = parser.parse_args()
    if places := os.environ.get("TRIMARAN_RIG_DIAL"):
        dial_through(dict(place.split("=", 1) for place in places.split(",")))
    if names := os.environ.get("TRIMARAN_RIG_CORRECTIONS_OFF"):
        put_wrong(names)
    if requests := os.environ.get("TRIMARAN_RIG_REQUESTS_KEPT"):
        remember(int(requests))
    if descriptors := os.environ.get("TRIMARAN_RIG_DESCRIPTORS"):
        resource.setrlimit(resource.RLIMIT_NOFILE, (int(descriptors), int(descriptors)))
    if memory := os.environ.get("TRIMARAN_RIG_MEMORY_BYTES"):
        resource.setrlimit(resource.RLIMIT_AS, (int(memory), int(memory)))
    if point := os.environ.get(VARIABLE):
        end_at(KillPoint.parse(point))
    tell_digests()
    tell_leading()
    environment = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_RIG_")}
    try:
        run_node(load_config(options.data_dir, environment=environment), lambda running: None)
    except (ConfigError, NodeError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
