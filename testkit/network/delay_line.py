"""A cable with latency between two network namespaces, for kernels that lack netem."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_PACKET_INFO = 0x1002


@contextmanager
def delay_line(first: str, second: str, seconds: float) -> Iterator[None]:
    """Create two TAP interfaces with these names, and pass frames between them with a one-way delay."""
    ends = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]
    for end, name in zip(ends, (first, second), strict=True):
        fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITHOUT_PACKET_INFO))
    stop = threading.Event()
    thread = threading.Thread(target=_carry, args=(ends, seconds, stop))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        for end in ends:
            os.close(end)


def _carry(ends: list[int], seconds: float, stop: threading.Event) -> None:
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while not stop.wait(0.001):
        if not in_flight:
            select.select(ends, [], [], 0.1)
        now = time.monotonic()
        for source, target in (ends, ends[::-1]):
            with suppress(OSError):  # There is no further frame.
                while frame := os.read(source, 2048):
                    in_flight.append((now + seconds, target, frame))
        while in_flight and in_flight[0][0] <= now:
            _, target, frame = in_flight.popleft()
            with suppress(OSError):  # The interface is not up yet.
                os.write(target, frame)
