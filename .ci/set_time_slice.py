"""Gives a process and its future children batch scheduling with time slices of 20 ms. See sched_setattr(2).

    python .ci/set_time_slice.py PID

This is `chrt --batch --sched-runtime`, which Debian 12's chrt does not accept. Linux before 6.12 ignores the length of
the slice. A failure is only a warning, because the tests are then merely slower.
"""

import ctypes
import os
import platform
import struct
import sys

SLICE_NANOSECONDS = 20_000_000
SYSCALL_NUMBERS = {"x86_64": 314, "aarch64": 274}
# The fields are size, policy, flags, nice, priority, runtime, deadline and period.
SCHED_ATTR = struct.Struct("IIQiIQQQ")

if __name__ == "__main__":
    pid = int(sys.argv[1])
    nice = os.getpriority(os.PRIO_PROCESS, pid)
    attributes = SCHED_ATTR.pack(SCHED_ATTR.size, os.SCHED_BATCH, 0, nice, 0, SLICE_NANOSECONDS, 0, 0)
    number = SYSCALL_NUMBERS.get(platform.machine())
    if number is None or ctypes.CDLL(None).syscall(number, pid, attributes, 0) != 0:
        sys.stderr.write("warning: Cannot set the time slice. The tests run with the default scheduling.\n")
