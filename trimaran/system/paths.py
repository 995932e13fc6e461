"""The rules for names and absolute paths.

Where the product keeps an absolute path as text, it is separated by "/" on every system, as in `C:/Users/ana`. Such
text comes from `real_path` or `Path.as_posix`, never from `str`.
"""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.paths import *
else:
    from trimaran.system.posix.paths import *
