"""The system's wall clock, in the unit that commands and tokens use."""

import time


def unix_ms() -> int:
    return time.time_ns() // 1_000_000
