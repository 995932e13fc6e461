"""The fork server that starts processes with their modules already imported, for tests that need hundreds.

Python allows only one fork server per process, so `testkit.preloaded` must cover all of its users.
"""

from __future__ import annotations

import multiprocessing

FORK_SERVER = multiprocessing.get_context("forkserver")
FORK_SERVER.set_forkserver_preload(["testkit.preloaded"])
