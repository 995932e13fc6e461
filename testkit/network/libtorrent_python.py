"""Runs test programs in the Python that has libtorrent. Running this module installs that."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from importlib.util import find_spec

from peer.torrent.process import libtorrent_python
from testkit.processes import ROOT

# Tests have homes of their own, and must not download libtorrent again. `make test-tools` fills this cache.
os.environ["UV_CACHE_DIR"] = str(ROOT / ".venv/uv-cache")


@cache
def libtorrent_command(*arguments: str) -> tuple[str, ...]:
    """Return the command that runs the Python in which the product runs libtorrent. Raises `TrimaranError`."""
    with ThreadPoolExecutor() as thread:  # The caller may have an event loop.
        python = thread.submit(asyncio.run, libtorrent_python()).result()
    return python, "-I", "-W", "ignore", *arguments


def missing_libtorrent() -> str:
    """Return the reason why libtorrent cannot run on this machine, or "" if it can."""
    return "" if find_spec("uv") else "uv is not installed; `make test-slow` installs it"


def dht_command(address: str, ports: Iterable[int]) -> list[str]:
    """Return the command that runs a private DHT, with one node on each port."""
    return [*libtorrent_command(str(ROOT / "testkit/network/dht_nodes.py")), address, *map(str, ports)]


if __name__ == "__main__":
    libtorrent_command()
