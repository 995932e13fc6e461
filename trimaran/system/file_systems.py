"""The features that only some file systems have, and facts about a file system."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.file_systems import *
else:
    from trimaran.system.posix.file_systems import *
