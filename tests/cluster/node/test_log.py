"""A tracker logs one JSON line per event, with tracebacks for errors. On a terminal, it logs text."""

from __future__ import annotations

import os
import pty
import subprocess
import sys

import orjson

FAILING = """
import logging
from cluster.node.process import configure_log
configure_log("info")
try:
    raise ConnectionResetError("the caller left")
except ConnectionResetError:
    logging.getLogger("aiohttp.server").exception("a request from %s failed", "somewhere")
"""
REPEATING = """
import logging
from cluster.node.process import configure_log
configure_log("info")
for state in ("down", "down", "up", "down", "Bearer " + "x" * 20):
    logging.info("n2: %s", state)
"""
STARVED = """
import asyncio, logging, os, resource, socket
from trimaran.network.acceptor import Acceptor
from cluster.node.process import configure_log

accepted = []

async def receive(opened, address):
    accepted.append(opened)

async def main():
    listener = socket.create_server(("127.0.0.1", 0), backlog=128)
    acceptor = Acceptor(receive, pending_max=128, log=logging.getLogger())
    acceptor.start(listener)
    address = listener.getsockname()
    callers = [socket.socket() for _ in range(40)]
    most = max(int(name) for name in os.listdir("/proc/self/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (most + 1, most + 1))
    for caller in callers:
        caller.setblocking(False)
        caller.connect_ex(address)
    await asyncio.sleep(2.5)  # The acceptor tries again ten times per second.

configure_log("info")
asyncio.run(main())
"""


def test_descriptor_exhaustion_is_logged_once() -> None:
    done = subprocess.run([sys.executable, "-c", STARVED], capture_output=True, check=True, timeout=60)
    (line,) = done.stderr.splitlines()
    told = orjson.loads(line)
    assert told["event"] == "new connections must wait: Too many open files"


def test_library_error_is_logged_with_its_traceback() -> None:
    done = subprocess.run([sys.executable, "-c", FAILING], capture_output=True, check=True, timeout=60)
    (line,) = done.stderr.splitlines()
    told = orjson.loads(line)
    assert told["event"] == "a request from somewhere failed"
    assert "Traceback" in told["exception"]
    assert "ConnectionResetError: the caller left" in told["exception"]


def test_a_terminal_gets_text_without_repeats_or_secrets() -> None:
    screen, terminal = pty.openpty()
    subprocess.run([sys.executable, "-c", REPEATING], stderr=terminal, check=True, timeout=60)
    os.write(terminal, b"end\n")
    with open(screen) as output:
        messages = [line.strip().partition(" INFO ")[2] for line in iter(output.readline, "end\n")]
    os.close(terminal)
    assert messages == ["n2: down", "n2: up", "n2: down", "n2: Bearer [secret]"]
