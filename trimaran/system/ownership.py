"""Checks against files that another local user has planted, and private directories."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.ownership import *
else:
    from trimaran.system.posix.ownership import *
