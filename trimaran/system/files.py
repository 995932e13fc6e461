"""Opens, reads and writes files, and reports what the system knows about an open file."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.files import *
else:
    from trimaran.system.posix.files import *
