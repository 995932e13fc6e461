"""Finds, stops and replaces processes. A `pid` always refers to this machine and this container."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.processes import *
else:
    from trimaran.system.posix.processes import *
