"""The limits on this process's memory and file descriptors."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.resource_limits import *
else:
    from trimaran.system.posix.resource_limits import *
