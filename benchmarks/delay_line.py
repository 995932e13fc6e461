"""Carries Ethernet frames between two new TAP interfaces, with a delay. It avoids netem, which some kernels lack.

python -m benchmarks.delay_line INTERFACE INTERFACE ROUND_TRIP_SECONDS
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002


def open_tap(name: str) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
    return descriptor


def main() -> None:
    left, right, delay_seconds = open_tap(sys.argv[1]), open_tap(sys.argv[2]), float(sys.argv[3]) / 2
    other = {left: right, right: left}
    in_transit: deque[tuple[float, int, bytes]] = deque()
    print("ready", flush=True)
    while True:
        timeout = max(0, in_transit[0][0] - time.monotonic()) if in_transit else None
        for source in select.select(other, [], [], timeout)[0]:
            with suppress(OSError):  # No more frames are waiting.
                while frame := os.read(source, 1 << 16):
                    in_transit.append((time.monotonic() + delay_seconds, other[source], frame))
        while in_transit and in_transit[0][0] <= time.monotonic():
            with suppress(OSError):  # The interface is down.
                os.write(*in_transit.popleft()[1:])


if __name__ == "__main__":
    main()
