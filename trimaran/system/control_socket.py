"""The stream socket between a client and its daemon, which no other user can use. It has a path in the home."""

from __future__ import annotations

import sys

if sys.platform == "win32":
    from trimaran.system.windows.control_socket import *
else:
    from trimaran.system.posix.control_socket import *
