"""The registry of commands: their names, their order in the help, and the function that implements each.

Command modules are imported lazily, which keeps startup and `--help` fast.
"""

from __future__ import annotations

from functools import cache

from cyclopts import App, Group, Parameter

from trimaran import __version__

_USAGE = "Usage: trimaran COMMAND [OPTIONS] [ARGUMENTS]\n"
_ABOUT = """\
Peer-to-peer file sharing for groups. A Raft-replicated cluster of trackers coordinates the peers, and stays available
while a majority of its nodes is online.

Without a command, `trimaran` opens a menu on a terminal. `trimaran config` lists the settings (`config.toml`).

Every command takes these global options:

- `--home DIR`: the directory with this device's keys and state (`TRIMARAN_HOME`).
- `--trackers URL,URL`, `--ca FILE`: override these settings.
- `--config FILE`: a TOML file that overrides the home's settings (`TRIMARAN_CONFIG`).
- `--json`: print JSON on stdout, and nothing else there.
- `--quiet`, `-q`: print no progress and no notes.

Exit codes: 0 done, 1 unexpected error, 2 usage, 3 not found, 4 denied, 5 conflict, 6 cluster unavailable, 7 unfinished
but resumable, 8 integrity, 9 no space, 130 interrupted.
"""

# Each help section maps "NAME MODULE:FUNCTION" to a summary. The summary repeats the start of the function's
# docstring, so that listing the commands imports none of them; a test keeps the two equal. The first section must fit
# on one screen.
COMMANDS: dict[str, dict[str, str]] = {
    "Common": {
        "start start:start": "Keep the daemon running until `trimaran stop`.",
        "status status:status": "Show the state of this device, its trackers and its groups.",
        "ui ui:ui": "Open the web UI in a browser.",
        "share files.share:share": "Share files or folders with a group.",
        "ls files.ls:ls": "List the shares of a group, or the files in a share.",
        "get files.get:get": "Download shares from all their peers at once, verifying every byte.",
        "cat files.cat:cat": "Write shared files to stdout, without downloading them first.",
        "sync files.sync:app": "Keep folders in sync with a group.",
        "invite access.invite:app": "Invite people to a group, or add devices, trackers and accounts.",
        "join join:join": "Redeem an invite to join a group, or add a device or tracker.",
        "send files.send:send": "Send a file or a folder to anyone with its link.",
    },
    "Files": {
        "log files.history:log": "List the versions of a share or of one file.",
        "diff files.history:diff": "List the files that differ between two versions.",
        "tag files.tag:tag": "Name a version and keep it, or list the tags of a share.",
        "mv files.history:mv": "Rename a share within its group.",
        "mount files.mount:mount": "Show a group or a share as a read-only directory, and fetch only what is read.",
        "unshare files.share:unshare": "Stop serving a share from this device. The current files stay.",
        "rm files.history:rm": "Delete a share, one version of it, or one path in it.",
        "restore files.history:restore": "Bring back an earlier version or a deleted share.",
        "trash files.trash:app": "List, restore and delete the files that updates have replaced on this device.",
        "cache files.cache:app": "Download, list and remove the versions that servers load from the cache.",
        "space files.space:space": "Show what takes up this device's disks, and release what is safe.",
    },
    "Transfers": {
        "transfer files.transfer:app": "List, pause, resume and cancel transfers.",
        "verify files.transfer:verify": "Check every byte of this device's copy of a share.",
        "replica files.replica:app": "Store a group's files on several devices, for redundancy.",
        "rollout files.rollout:rollout": "Show which syncing devices have a version.",
    },
    "Access": {
        "group access.group:app": "Create, join and configure groups.",
        "member access.member:app": "List, accept and remove the members of a group, and change their roles.",
        "key access.key:app": "Create, list and revoke access keys, with which servers and CI jobs access a group.",
        "link files.link:app": "Create, list and revoke public download links.",
    },
    "Accounts": {
        "register access.accounts:register": "Create an account, and log in on this device.",
        "login access.accounts:login": "Log in on this device, and resume sharing its files.",
        "logout access.accounts:logout": "Log out. This device stops sharing.",
        "passwd access.accounts:passwd": "Set your password, and log your other devices out.",
        "device access.device:app": "List and remove the devices on which you are logged in.",
    },
    "Running": {
        "stop start:stop": "Stop the daemon, and the tracker of this home if it has one.",
        "config config:config": "Show the settings and their sources, or change one.",
        "netcheck netcheck:netcheck": "Find out why a connection to the trackers or to a peer fails.",
        "report report:report": "Write a report that you can attach to an issue.",
        "tracker operating.tracker:app": "Create a cluster of trackers, and run its nodes.",
        "cluster operating.cluster:app": "Show the state of the cluster, and manage it as an operator.",
        "demo demo:demo": "Watch a download survive the loss of a tracker and a seeder, on this device.",
    },
}
# The commands that have subcommands.
COMMAND_GROUPS = frozenset(
    entry.split()[0] for commands in COMMANDS.values() for entry in commands if entry.endswith(":app")
)
# All parsers share these objects.
_GROUPS = [Group(title, sort_key=index) for index, title in enumerate(COMMANDS)]


def overview() -> str:
    """Return the one-screen help: the common commands with their summaries, and the names of the others."""
    (_, common_commands), *others = COMMANDS.items()
    return "\n".join(
        [
            _USAGE,
            *(f"  {entry.split()[0]:<8}{summary}" for entry, summary in common_commands.items()),
            "",
            *(f"{title + ':':<11}{' '.join(entry.split()[0] for entry in group)}" for title, group in others),
            "",
            "`trimaran` alone opens a menu. `trimaran COMMAND --help` explains a command.",
            "All commands, the global options and the exit codes: trimaran help",
        ]
    )


@cache
def build_app(command: str = "") -> App:
    """Build the parser. `command` gets its full help, and all other commands only their summaries."""
    app = App(
        name="trimaran",
        help=_ABOUT,
        version=f"trimaran {__version__}",
        help_format="markdown",
        default_parameter=Parameter(show_default=False, negative=""),
        usage=_USAGE,
    )
    for group, commands in zip(_GROUPS, COMMANDS.values(), strict=True):
        for index, (entry, summary) in enumerate(commands.items()):
            name, function = entry.split()
            about = None if name == command else summary
            app.command(
                f"trimaran_cli.commands.{function}", name=name, group=group, help=about, sort_key=index
            )
    app.command(
        "trimaran_cli.commands.completion:install_completion", name="--install-completion", show=False
    )
    app.command("trimaran_cli.commands.completion:names", name="--complete-names", show=False)
    return app
