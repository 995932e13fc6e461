"""Runs the HTTP load generator `wrk`, and parses its output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.clusters.cluster import Cluster

HANDSHAKES_PER_SECOND_MIN = 64
# wrk calls `delay` before each request of a connection that is already established.
_WAIT_FOR_START = """
local ffi = require("ffi")
ffi.cdef("int gettimeofday(long *time, void *zone);")
local now = ffi.new("long[2]")
function delay()
  ffi.C.gettimeofday(now, nil)
  return math.max(0, (starts_at - tonumber(now[0])) * 1000 - tonumber(now[1]) / 1000)
end
"""
UNITS = {"us": 1e-3, "ms": 1.0, "s": 1e3}
# wrk has no option for a client certificate, so a preloaded library adds one to each TLS context.
_ADD_CERTIFICATE = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
void *SSL_CTX_new(void *method) {
    void *context = ((void *(*)(void *))dlsym(RTLD_NEXT, "SSL_CTX_new"))(method);
    int (*certificate)(void *, const char *) = dlsym(RTLD_NEXT, "SSL_CTX_use_certificate_chain_file");
    int (*key)(void *, const char *, int) = dlsym(RTLD_NEXT, "SSL_CTX_use_PrivateKey_file");
    if (certificate(context, getenv("CERTIFICATE")) != 1 || key(context, getenv("CERTIFICATE"), 1) != 1) abort();
    return context;
}
"""


def _environment(folder: Path, certificate: Path | None) -> dict[str, str] | None:
    if certificate is None:
        return None
    library = folder / "add_certificate.so"
    if not library.exists():
        command = ["cc", "-shared", "-fPIC", "-o", str(library), "-x", "c", "-", "-ldl"]
        subprocess.run(command, input=_ADD_CERTIFICATE, text=True, check=True)
    return os.environ | {"LD_PRELOAD": str(library), "CERTIFICATE": str(certificate)}


def run(cluster: Cluster, clients: int, seconds: int) -> dict[str, float]:
    """Connect the clients to the leader, and then let them write for `seconds`.

    Returns the count and rate of successful responses, the latency percentiles of all responses, and the CPU seconds
    of all nodes. None of them includes the TLS handshakes.
    """
    script, url = cluster.load_script(), cluster.urls[cluster.wait_for_leader()]
    environment = _environment(cluster.folder, cluster.certificate)
    connect_seconds = 1 + clients // HANDSHAKES_PER_SECOND_MIN
    path, starts_at = cluster.folder / "load.lua", time.time() + connect_seconds
    path.write_text(f"local starts_at = {starts_at}{_WAIT_FOR_START}{script}")
    command = ["wrk", "--threads", str(min(2, clients)), "--connections", str(clients), "--script", str(path)]
    command += ["--duration", f"{connect_seconds + seconds}s", "--latency", "--timeout", "10s", url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as wrk:
        time.sleep(max(0, starts_at - time.time()))
        cpu_seconds_before = cluster.cpu_seconds()
        output, _ = wrk.communicate()
    measured_seconds = time.time() - starts_at
    errors = re.search(r"Non-2xx or 3xx responses: (\d+)", output)
    total = int(_find(r"(\d+) requests in", output))
    failed = int(errors.group(1)) if errors else 0
    if failed:
        print(f"{cluster.name}: {failed} of {total} requests were not acknowledged", file=sys.stderr)
    return {
        "acknowledged": total - failed,
        "per_second": (total - failed) / measured_seconds,
        "cpu_seconds": cluster.cpu_seconds() - cpu_seconds_before,
        "p50_ms": _milliseconds(_find(r"(?m)^\s+50%\s+(\S+)", output)),
        "p99_ms": _milliseconds(_find(r"(?m)^\s+99%\s+(\S+)", output)),
    }


def _find(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    if not found:
        raise RuntimeError(f"the output of wrk does not match {pattern!r}:\n{text}")
    return found.group(1)


def _milliseconds(text: str) -> float:
    number, unit = re.fullmatch(r"([\d.]+)(us|ms|s)", text).groups()  # type: ignore[union-attr]
    return float(number) * UNITS[unit]
