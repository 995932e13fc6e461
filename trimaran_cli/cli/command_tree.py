"""The commands of `trimaran`: their names, their order in the help, and the function that carries out each.

`main.py` parses a command line with `build_app`. It prints `overview` for `--help`, and the parser's own help for `help`.
"""

from __future__ import annotations

from functools import cache

from cyclopts import App, Group, Parameter

from trimaran import __version__
from trimaran_cli.cli.defaults import fill_options

_USAGE = "Usage: trimaran COMMAND [OPTIONS] [ARGUMENTS]\n"
_ABOUT = """\
Share large files with groups of people, peer to peer. A cluster of trackers coordinates the peers, and works as long as
most of its nodes do.

Without a command, `trimaran` opens a menu on a terminal. Every option but `--yes` can also be set in the environment
(`TRIMARAN_DATA_DIR` for `--data-dir`) or in the settings file (`data_dir` in `HOME/config.toml`).

Exit codes: 0 done, 1 unexpected error, 2 usage, 3 not found, 4 denied, 5 conflict, 6 cluster unavailable, 7 unfinished
but resumable, 8 integrity, 9 no space, 130 interrupted.
"""

# By group: "NAME MODULE:FUNCTION", and the summary. It repeats the beginning of the function's docstring, so that the
# list of commands loads none of their modules. A test compares the two. The first group must fit one screen.
COMMANDS: dict[str, dict[str, str]] = {
    "Every day": {
        "start first_steps.start:start": "Keep Trimaran running in the background, until `trimaran stop`.",
        "status first_steps.status:status": "Show what runs, who can reach this computer, and what waits for you.",
        "open first_steps.page:open_page": "Open this peer's page in a browser: groups, files and transfers.",
        "share files:share": "Share files or folders with a group.",
        "files files:files": "List the files of a group, and how many computers have each.",
        "get get:get": "Download shared files, each from all its peers at once.",
        "cat cat:cat": "Write shared files to stdout, without downloading them first.",
        "follow first_steps.follow:follow": "Let the files of a group arrive by themselves.",
        "invite first_steps.invite:invite": "Make a link with which another person can enter a group (admins).",
        "join first_steps.join:join": "Enter a group with the link that you were sent.",
        "send links.send:send": "Send a file or a folder to whoever gets the link.",
    },
    "Files": {
        "info files:info": "Show a shared file and the peers that have it.",
        "versions files:versions": "List the versions of a shared file, the oldest first.",
        "diff versions:diff": "List the files in which two versions differ.",
        "revert versions:revert": "Publish the content of an earlier version as a new one.",
        "rename versions:rename": "Give a shared file another name in its group.",
        "unshare files:unshare": "Stop sharing a file from this peer. No copy is deleted.",
        "remove files:remove": "Remove a shared file, or one version of it, from its group.",
        "trash versions:trash": "List what new versions have replaced or dropped on this computer.",
    },
    "Transfers": {
        "ps downloads:ps": "List the downloads and shares of this peer.",
        "pause downloads:pause": "Pause a download. Complete pieces are kept, and stay shared.",
        "resume downloads:resume": "Resume a paused download.",
        "cancel downloads:cancel": "Cancel a download, and delete its unfinished file.",
        "verify downloads:verify": "Read a share or download again, and check every byte.",
        "unfollow first_steps.follow:unfollow": "Stop following a group. The files stay.",
        "rollout rollout:rollout": "Show which followers have a version, are fetching it, are off, or have failed.",
    },
    "Copies": {
        "keep copies:keep": "Make this computer a keeper, so that the group can lose another one.",
        "unkeep copies:unkeep": "Stop keeping a group. The files stay.",
        "removed copies:removed": "List the removed files that keepers still hold.",
        "restore copies:restore": "Bring a removed file back from the keepers, with its history (admins).",
        "purge copies:purge": "Let the keepers delete a removed file now (admins).",
    },
    "Access": {
        "group groups:app": "Create, join and manage groups.",
        "key keys:app": "Create, list and revoke access keys, with which computers sign in to a group.",
        "link links.guests:link": "Make a link with which anybody can fetch a shared file, without Trimaran and without an account.",
        "links links.guests:links": "List the guest links of this peer.",
        "unlink links.guests:unlink": "End a guest link, and the transfers that use it. What was fetched already stays with whoever has it.",
    },
    "Accounts": {
        "register accounts:register": "Create an account, and sign in with it on this peer.",
        "login accounts:login": "Sign in on this peer. It shares again what you shared before.",
        "logout accounts:logout": "Sign out. This peer stops sharing.",
        "whoami accounts:whoami": "Show who is signed in on this peer.",
        "passwd accounts:passwd": "Change your password. All other sessions of your account end.",
    },
    "Running": {
        "stop first_steps.start:stop": "Stop the background peer, and the tracker of this home if it has one.",
        "peer peer:app": "Run a peer, limit its bandwidth, and remove your other computers.",
        "tracker operating.tracker:app": "Create a cluster of trackers, and run its nodes.",
        "cluster operating.cluster:app": "Show the state of the cluster, and manage it as an operator.",
        "completion completion:completion": "Print a script with which a shell completes commands, options, groups and shared files.",
        "demo demo:demo": "Watch a download survive the loss of a tracker and a seeder, on this computer.",
    },
}
_GROUPS = [Group(title, sort_key=place) for place, title in enumerate(COMMANDS)]  # the same for all parsers


def overview() -> str:
    """The help that fits one screen: the first group with its summaries, and the names of all other commands."""
    (_, daily), *others = COMMANDS.items()
    return "\n".join(
        [
            _USAGE,
            *(f"  {entry.split()[0]:<8}{summary}" for entry, summary in daily.items()),
            "",
            *(f"{title + ':':<11}{' '.join(entry.split()[0] for entry in group)}" for title, group in others),
            "",
            "`trimaran` alone opens a menu. `trimaran COMMAND --help` explains a command.",
            "All commands in one line each, the settings and the exit codes: trimaran help",
        ]
    )


@cache
def build_app(command: str = "") -> App:
    """The parser. It has the whole help of `command`, and the summaries of all other commands."""
    app = App(
        name="trimaran",
        help=_ABOUT,
        version=f"trimaran {__version__}",
        help_format="markdown",
        default_parameter=Parameter(show_default=False, negative=""),
        config=fill_options,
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
