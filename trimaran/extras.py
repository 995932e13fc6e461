"""Builds the shell command that installs an optional extra, for errors about a missing dependency.

The project does not own the name `trimaran` on PyPI, so the command points to the clone or wheel that this
installation came from.
"""

from __future__ import annotations

import json
import sys
from importlib import metadata
from importlib.util import find_spec
from typing import Literal
from urllib.parse import unquote, urlsplit

from trimaran.hints import shell_line


def install_command(extra: Literal["mount", "torrent"]) -> str:
    """Return a shell command that adds `extra` to this installation, using the origin recorded under PEP 610."""
    try:
        origin = json.loads(metadata.distribution("trimaran").read_text("direct_url.json") or "{}")
    except metadata.PackageNotFoundError:
        origin = {}
    url = urlsplit(origin.get("url", ""))
    source = unquote(url.path) if url.scheme == "file" else "/PATH/TO/YOUR/CLONE"
    if find_spec("pip"):
        installer = [sys.executable, "-P", "-m", "pip", "install"]
    else:
        installer = ["uv", "pip", "install", "--python", sys.executable]
    editable = ["-e"] if origin.get("dir_info", {}).get("editable") else []
    return shell_line(*installer, *editable, f"{source}[{extra}]")
