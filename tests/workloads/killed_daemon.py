"""Runs a command of Trimaran, and kills it at one point of an update: `python killed_daemon.py POINT ARGUMENTS`."""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

from peer.storage.updates import updater
from trimaran.__main__ import main

# The function that the daemon does not survive, and whether that function still takes effect.
POINTS = {
    "assembling": ("exchange", True),
    "before-switch": ("switch", False),
    "after-switch": ("switch", True),
}

if __name__ == "__main__":
    name, takes_effect = POINTS[sys.argv.pop(1)]
    original = getattr(updater, name)

    def die(*arguments: Any) -> None:
        if takes_effect:
            original(*arguments)
        os.kill(os.getpid(), signal.SIGKILL)

    setattr(updater, name, die)
    main()
