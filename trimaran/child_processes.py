"""The command line and environment with which Trimaran spawns its daemon, local trackers and BitTorrent client.

Python imports from the working directory first, and `get` saves files there whose names other people chose. To
prevent module hijacking, a child runs in `/` and without the working directory in `sys.path`. Every path that is
passed to a child must therefore be absolute.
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
    """Return the argv that runs a module with this interpreter. `-P` keeps the working directory out of `sys.path`."""
    return [sys.executable, "-P", "-m", module, *arguments]


def child_options(environment: Mapping[str, str] | None = None) -> ChildOptions:
    """Return the keyword arguments of `subprocess.Popen` for a `module_command`.

    `TRIMARAN_*` variables may hold secrets, so the child gets only the device name and those in `environment`. The
    child runs in its own session, so that Ctrl-C reaches only the parent, which then stops the child cleanly.
    """
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    if device_name := os.environ.get("TRIMARAN_MACHINE"):
        variables["TRIMARAN_MACHINE"] = device_name
    variables.update(environment or {})
    if python_path := variables.get("PYTHONPATH"):
        # Python searches PYTHONPATH before the installed packages. To reverse that, the child's PYTHONPATH
        # starts with the installed locations. Other entries of our `sys.path`, such as the directory of a
        # user's script, are not passed on, and neither are relative entries of PYTHONPATH.
        package_root = str(Path(__file__).parents[1])
        libraries = (
            *(str(Path(prefix, "lib")) for prefix in (sys.prefix, sys.base_prefix)),
            site.getusersitepackages(),
        )
        installed = [entry for entry in sys.path if entry == package_root or entry.startswith(libraries)]
        absolute = [entry for entry in python_path.split(os.pathsep) if entry.startswith("/")]
        variables["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([*installed, package_root, *absolute]))
    return ChildOptions(cwd="/", env=variables, start_new_session=True)
