"""Suggestions for commands that do not exist, but that people expect from other tools.

`SUGGESTIONS` only feeds the "Did you mean" message, and none of its keys is an alias.
"""

from __future__ import annotations

SUGGESTIONS = {
    "accept": "member accept",
    "group accept": "member accept",
    "group invite": "invite create",
    "group reject": "member remove",
    "group requests": "member list",
    "group members": "member list",
    "kick": "member remove",
    "leave": "group leave",
    "members": "member list",
    "backup": "cluster snapshot",
    "cluster add": "tracker init --join",
    "cluster snapshot save": "cluster snapshot",
    "bugreport": "report",
    "support-bundle": "report",
    "doctor": "tracker doctor",
    "daemon": "start",
    "serve": "start",
    "cancel": "transfer cancel",
    "completion": "--install-completion",
    "delete": "rm",
    "download": "get",
    "files": "ls",
    "info": "ls --peers",
    "list": "ls",
    "open": "ui",
    "pause": "transfer pause",
    "ps": "transfer list",
    "purge": "rm --purge",
    "quit": "stop",
    "remove": "rm",
    "rename": "mv",
    "resume": "transfer resume",
    "revert": "restore",
    "sync resolve": "sync list",
    "versions": "log",
    "whoami": "status",
    "upload": "share",
    "version": "--version",
}
