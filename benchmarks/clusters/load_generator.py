"""Runs the HTTP load generator `wrk`, and parses its output."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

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


def run(
    url: str, script: str, folder: Path, clients: int, seconds: int, name: str, certificate: Path | None
) -> dict[str, float]:
    """Run `wrk`. Return the count and rate of successful responses, and the latency percentiles of all responses."""
    path = folder / "load.lua"
    path.write_text(script)
    output = subprocess.run(
        ["wrk", "-t", str(min(2, clients)), "-c", str(clients), "-d", f"{seconds}s", "--latency",
         "--timeout", "10s", "-s", str(path), url],
        capture_output=True, text=True, check=True, env=_environment(folder, certificate),
    ).stdout  # fmt: skip
    errors = re.search(r"Non-2xx or 3xx responses: (\d+)", output)
    total = int(_find(r"(\d+) requests in", output))
    failed = int(errors.group(1)) if errors else 0
    if failed:
        print(f"{name}: {failed} of {total} requests were not acknowledged", file=sys.stderr)
    return {
        "acknowledged": total - failed,
        "per_second": float(_find(r"Requests/sec:\s+([\d.]+)", output)) * (total - failed) / max(total, 1),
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
