"""A process finds the memory limit of its container or service, and stays within its address space."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from trimaran.system.resource_limits import memory_limit_bytes


@pytest.mark.parametrize(
    ("memberships", "limits"),
    [
        pytest.param("0::/", {"memory.max": "1000"}, id="a container"),
        pytest.param("0::/a/b:c", {"a/memory.max": "2000", "a/b:c/memory.max": "1000"}, id="a service"),
        pytest.param("0::/a/b", {"a/memory.max": "1000", "a/b/memory.max": "max"}, id="its parent"),
        pytest.param("2:memory:/a\n1:cpu:/\n0::/", {"memory/a/memory.limit_in_bytes": "1000"}, id="v1"),
        pytest.param("2:memory:/docker/a", {"memory/memory.limit_in_bytes": "1000"}, id="a v1 container"),
    ],
)
def test_the_lowest_cgroup_limit_applies(tmp_path: Path, memberships: str, limits: dict[str, str]) -> None:
    files = {f"sys/fs/cgroup/{name}": limit for name, limit in limits.items()}
    for name, text in (files | {"proc/self/cgroup": memberships}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert memory_limit_bytes(tmp_path) == 1000


def test_a_system_without_cgroups_has_a_limit_too(tmp_path: Path) -> None:
    assert 100 << 20 < memory_limit_bytes(tmp_path) < 1 << 50


# Prints how many MiB of address space eight busy threads add, beyond their stacks.
THREADS = """
import re, threading
def size(): return int(re.search(r"VmSize:\\s*(\\d+)", open("/proc/self/status").read())[1]) >> 10
threading.stack_size(1 << 18)
before, barrier = size(), threading.Barrier(9)
def work(): buffer = bytearray(10_000); barrier.wait()
for _ in range(8): threading.Thread(target=work).start()
barrier.wait()
print(size() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="optional: only Linux has glibc")
def test_threads_reserve_no_heaps_under_an_address_space_limit() -> None:
    """glibc reserves 64 MiB for the heap of each thread. The child stands for the home's tracker."""
    program = f"""
import resource, subprocess, sys
resource.setrlimit(resource.RLIMIT_AS, (2 << 30, 2 << 30))
from trimaran.system.processes import prepare_process
prepare_process()
{THREADS}
subprocess.run([sys.executable, "-c", {THREADS!r}], check=True)
"""
    own, child = map(int, subprocess.check_output([sys.executable, "-c", program]).split())
    assert max(own, child) < 64
