"""The homes in which a command runs, when the user's home belongs to several clusters (`trimaran/other_clusters.py`).

`main.py` calls these functions with the parsed arguments of each command.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from state_machine.hints import shell_line
from trimaran.common_options import CommonOptions
from trimaran.errors import usage_error
from trimaran.other_clusters import forget_group, home_of_group, other_homes

_FOR_EACH_CLUSTER = (["status"], ["ps"], ["open"], ["links"], ["follow"], ["whoami"], ["group", "list"])


def home_for(common: CommonOptions, words: Sequence[str], arguments: Mapping[str, Any]) -> Path:
    """The home of the group or guest link that a command names; the first home if it names none."""
    home = common.home_folder
    if words[0] == "unlink":
        return next((other for other in other_homes(home) if _has_guest_link(other, arguments["link"])), home)
    shared = arguments.get("shared", ())
    names = (
        [arguments["group"]] if arguments.get("group") else [shared] if isinstance(shared, str) else shared
    )
    homes = {home_of_group(home, unicodedata.normalize("NFC", name).partition("/")[0]) for name in names}
    if len(homes) > 1:
        raise usage_error("These groups belong to different clusters.", "Run one command for each group.")
    chosen = homes.pop() if homes and words[0] != "cluster" else home
    if chosen != home and words[0] in ("share", "get", "invite") and arguments.get("group"):
        _refuse_if_ambiguous(common, arguments["group"], chosen)
    return chosen


def _refuse_if_ambiguous(common: CommonOptions, group: str, other: Path) -> None:
    """The user may have entered a group of the same name on the page. Files must not go to the wrong people."""
    from trimaran.connections import has_group
    from trimaran.signals import run_async

    if run_async(has_group(common, group)):
        forget_group(other, group)
        raise usage_error(
            f"You have a group {group} in two clusters. Nothing was done.",
            f"From now on the name means that of your first cluster. For the other one, add: {shell_line('--home', other)}",
        )


def _has_guest_link(home: Path, named: str) -> bool:
    from peer.guests.links import saved_guest_links
    from peer.home.home import Home
    from peer.home.state_db import StateDatabase

    with closing(StateDatabase(Home(home).state_file)) as database:
        return any(named in (link.link_id, link.url) for link in saved_guest_links(database))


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
