"""Directories that belong to another user, such as a service's data directory in a command that runs as root.

All functions block. On Windows they do nothing, because a new file inherits the ACL of its directory.
"""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.other_users import *
else:
    from trimaran.system.posix.other_users import *
