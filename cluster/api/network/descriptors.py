"""The limit of open files and connections, which trackers and peers raise when they start."""

from __future__ import annotations

import resource


def raise_descriptor_limit(wanted: int) -> None:
    """Let this process open so many files and connections, or as many as the system allows. Often only 1,024 are set."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(wanted, hard)
    while soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):  # macOS allows less than its hard limit says
            wanted //= 2
        else:
            return
