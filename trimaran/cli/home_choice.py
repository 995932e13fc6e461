"""The homes in which a command runs, when the user's home belongs to several clusters (`trimaran/other_clusters.py`).

`main.py` calls these functions with the parsed arguments of each command.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from trimaran.errors import usage_error
from trimaran.other_clusters import home_of_group

_FOR_EACH_CLUSTER = (["status"], ["ps"], ["open"], ["links"], ["follow"], ["whoami"], ["group", "list"])


def home_for(home: Path, words: Sequence[str], arguments: Mapping[str, Any]) -> Path:
    """The home of the group that a command names; `home` if it names none."""
    shared = arguments.get("shared", ())
    names = (
        [arguments["group"]] if arguments.get("group") else [shared] if isinstance(shared, str) else shared
    )
    homes = {home_of_group(home, unicodedata.normalize("NFC", name).partition("/")[0]) for name in names}
    if len(homes) > 1:
        raise usage_error("These groups belong to different clusters.", "Run one command for each group.")
    return homes.pop() if homes and words[0] != "cluster" else home


def is_for_each_cluster(words: Sequence[str], arguments: Mapping[str, Any]) -> bool:
    """Whether a command shows an overview, and so is repeated for each cluster."""
    is_overview = any(words[: len(command)] == command for command in _FOR_EACH_CLUSTER)
    return is_overview and not arguments.get("group") and not arguments.get("watch")


def in_home(words: Sequence[str], home: Path) -> list[str]:
    """The same command line with another `--home`."""
    end = words.index("--") if "--" in words else len(words)
    kept = [
        word
        for before, word in zip(["", *words], words[:end], strict=False)
        if "--home" not in (before, word.partition("=")[0])
    ]
    return [*kept, f"--home={home}", *words[end:]]
