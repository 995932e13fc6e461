"""Raises the file descriptor limit (RLIMIT_NOFILE). Trackers and peers do this at start-up."""

from __future__ import annotations

import resource


def raise_descriptor_limit(wanted: int) -> None:
    """Raise the soft limit, often only 1,024, to `wanted` or as close as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(wanted, hard)
    while soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):  # On macOS, the real maximum is below the reported hard limit.
            wanted //= 2
        else:
            return
