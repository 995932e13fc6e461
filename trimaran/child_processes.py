"""How Trimaran starts its own modules as processes: the daemon, local trackers and BitTorrent.

Python imports from the current folder first, and that is where `get` puts files whose names other people chose. So a
child has neither that folder in its module path, nor as its own current folder. All paths that it gets must be absolute.
"""

from __future__ import annotations

import os
import site
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TypedDict


class ChildOptions(TypedDict):
    cwd: str
    env: dict[str, str]
    start_new_session: bool


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the words that run a module with this Python. `-P` leaves the current folder out of the module path."""
    return [sys.executable, "-P", "-m", module, *arguments]


def child_options(environment: Mapping[str, str] | None = None) -> ChildOptions:
    """Return the options of `subprocess.Popen` for a `module_command`.

    Of the variables `TRIMARAN_...`, which may hold secrets, the child gets only those in `environment`, and the name of
    this computer. It has a session of its own,
    so that Ctrl-C reaches only this process, which ends the child in order.
    """
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    if computer := os.environ.get("TRIMARAN_MACHINE"):
        variables["TRIMARAN_MACHINE"] = computer
    variables.update(environment or {})
    if named := variables.get("PYTHONPATH"):
        # What is installed comes first. The folder of a user's script, which is in `sys.path` too, is left out.
        ours = str(Path(__file__).parents[1])
        libraries = (
            *(str(Path(prefix, "lib")) for prefix in (sys.prefix, sys.base_prefix)),
            site.getusersitepackages(),
        )
        installed = [entry for entry in sys.path if entry == ours or entry.startswith(libraries)]
        absolute = [entry for entry in named.split(os.pathsep) if entry.startswith("/")]
        variables["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([*installed, ours, *absolute]))
    return ChildOptions(cwd="/", env=variables, start_new_session=True)
