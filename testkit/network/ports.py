"""Reserves TCP ports for trackers and peers that tests start and restart.

A port is chosen long before its process listens, and must still be free at every restart. Ports therefore come from
a range below the ephemeral ports and apart from the demo's ports. Parallel test processes could still pick the same
free port, so each port is also locked by binding an abstract Unix socket named after it. The kernel releases the
lock when the process exits.
"""

from __future__ import annotations

import itertools
import os
import random
import socket

from cluster.node.local_cluster import RAFT_PORT_OFFSET

FIRST, LAST = 10_000, 16_800

_reserved: dict[int, socket.socket] = {}
_candidates = itertools.cycle(random.Random(os.getpid()).sample(range(FIRST, LAST), LAST - FIRST))


def free_ports(count: int) -> list[int]:
    """Reserve `count` ports on 127.0.0.1 until this process exits. Raises `OSError` if too few are free."""
    found: list[int] = []
    for candidate in itertools.islice(_candidates, LAST - FIRST):
        if _is_free(candidate) and _reserve(candidate):
            found.append(candidate)
            if len(found) == count:
                return found
    raise OSError(f"no {count} free ports between {FIRST} and {LAST}")


def free_base_port(nodes: int) -> int:
    """Reserve consecutive HTTP ports for `nodes` trackers, and Raft ports `RAFT_PORT_OFFSET` higher.

    Return the first.
    """
    for base in itertools.islice(_candidates, LAST - FIRST):
        ports = [base + node + offset for offset in (0, RAFT_PORT_OFFSET) for node in range(nodes)]
        if ports[-1] < LAST and all(_is_free(port) for port in ports):
            reserved = list(itertools.takewhile(_reserve, ports))
            if reserved == ports:
                return base
            for port in reserved:
                release_port(port)
    raise OSError(f"no free ports for {nodes} trackers between {FIRST} and {LAST}")


def own_tracker_port() -> dict[str, str]:
    """Return the variable that gives a home's tracker a reserved port. Parallel tests would race for the default."""
    return {"TRIMARAN_BASE_PORT": str(free_base_port(1))}


def release_port(port: int) -> None:
    """End a reservation early. Fixtures that thousands of tests use must do this, or the range would run out."""
    _reserved.pop(port).close()


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _reserve(port: int) -> bool:
    lock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        lock.bind(f"\0trimaran-rig-port-{port}")
    except OSError:
        lock.close()
        return False
    _reserved[port] = lock
    return True
