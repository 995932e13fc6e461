"""Suggestions for commands that do not exist: former names, and words that people expect from other tools."""

from __future__ import annotations

from collections.abc import Sequence

RENAMED = {
    "accept": "group accept",
    "backup": "cluster snapshot save",
    "doctor": "tracker doctor",
    "kick": "group kick",
    "leave": "group leave",
    "members": "group members",
    # The daemon.
    "peer limits": "config",
    # Files and transfers.
    "cancel": "transfer cancel",
    "completion": "--install-completion",
    "delete": "rm",
    "download": "get",
    "files": "ls",
    "follow": "sync add",
    "group keepers": "replica list",
    "info": "ls --peers",
    "keep": "replica add",
    "links": "link list",
    "list": "ls",
    "open": "ui",
    "pause": "transfer pause",
    "ps": "transfer list",
    "purge": "rm --purge",
    "remove": "rm",
    "removed": "ls --deleted",
    "rename": "mv",
    "resume": "transfer resume",
    "revert": "restore",
    "unfollow": "sync remove",
    "unkeep": "replica remove",
    "unlink": "link revoke",
    "versions": "log",
    "whoami": "status",
    "upload": "share",
    "version": "--version",
}


def replacement_for(words: Sequence[str]) -> tuple[str, str] | None:
    """Return the longest entry of `RENAMED` with which a command line begins, and its replacement."""
    for count in range(len(words), 0, -1):
        name = " ".join(words[:count])
        if name in RENAMED:
            return name, RENAMED[name]
    return None
