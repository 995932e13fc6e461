"""How Trimaran starts its own modules as processes: background peers, local trackers and BitTorrent.

Python imports from the current folder first, and that is where `get` puts files whose names other people chose. So a
child has neither that folder in its module path, nor as its own current folder. All paths that it gets must be absolute.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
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

    Of the variables `TRIMARAN_...`, which may hold secrets, the child gets only those in `environment`. It has a session of
    its own, so that Ctrl-C reaches only this process, which ends the child in order.
    """
    variables = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    variables.update(environment or {})
    if variables.get("PYTHONPATH"):  # in the order of `trimaran/__main__.py`: what is installed comes first
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))
    return ChildOptions(cwd="/", env=variables, start_new_session=True)
