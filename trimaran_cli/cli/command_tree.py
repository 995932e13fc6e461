"""The commands of `trimaran`: their names, their order in the help, and the function that carries out each.

`main.py` parses a command line with `build_app`.
"""

from __future__ import annotations

from functools import cache

from cyclopts import App, Group, Parameter

from trimaran import __version__
from trimaran_cli.cli.defaults import fill_options

_TRY = Group("Try it", sort_key=0)
_FIRST_STEPS = Group("First steps", sort_key=1)
_ACCOUNTS = Group("Accounts", sort_key=2)
_FILES = Group("Files", sort_key=3)
_GROUPS = Group("Groups", sort_key=4)
_RUNNING = Group("Peers and the cluster", sort_key=5)

_ABOUT = """\
Share large files with groups of people, peer to peer. A cluster of trackers coordinates the peers, and works as long as
most of its nodes do.

Without a command, `trimaran` opens a menu on a terminal. Every option but `--yes` can also be set in the environment
(`TRIMARAN_DATA_DIR` for `--data-dir`) or in the settings file (`data_dir` in `HOME/config.toml`).

Exit codes: 0 done, 1 unexpected error, 2 usage, 3 not found, 4 denied, 5 conflict, 6 cluster unavailable, 7 unfinished
but resumable, 8 integrity, 9 no space, 130 interrupted.
"""

# Name, function, group, summary. The summary repeats the beginning of the function's docstring, so that the list of
# commands loads none of their modules. A test compares the two.
COMMANDS: tuple[tuple[str, str, Group, str], ...] = (
    (
        "demo",
        "demo:demo",
        _TRY,
        "Watch a download survive the loss of a tracker and a seeder, on this machine.",
    ),
    (
        "start",
        "first_steps.start:start",
        _FIRST_STEPS,
        "Keep this home's peer running in the background, until `trimaran stop`.",
    ),
    (
        "stop",
        "first_steps.start:stop",
        _FIRST_STEPS,
        "Stop the background peer, and the tracker of this home if it has one.",
    ),
    (
        "status",
        "first_steps.status:status",
        _FIRST_STEPS,
        "Show what runs, whether others can reach this peer, and what waits for you.",
    ),
    (
        "invite",
        "first_steps.invite:invite",
        _FIRST_STEPS,
        "Make a link with which another person can enter a group (admins).",
    ),
    ("join", "first_steps.join:join", _FIRST_STEPS, "Enter a group with the link that you were sent."),
    (
        "open",
        "first_steps.page:open_page",
        _FIRST_STEPS,
        "Open this peer's page in a browser: groups, files and transfers.",
    ),
    (
        "follow",
        "first_steps.follow:follow",
        _FIRST_STEPS,
        "Let the files of a group arrive by themselves, also their new versions.",
    ),
    ("unfollow", "first_steps.follow:unfollow", _FIRST_STEPS, "Stop following a group. The files stay."),
    ("register", "accounts:register", _ACCOUNTS, "Create an account, and sign in with it on this peer."),
    ("login", "accounts:login", _ACCOUNTS, "Sign in on this peer. It shares again what you shared before."),
    ("logout", "accounts:logout", _ACCOUNTS, "Sign out. This peer stops sharing."),
    ("whoami", "accounts:whoami", _ACCOUNTS, "Show who is signed in on this peer."),
    ("passwd", "accounts:passwd", _ACCOUNTS, "Change your password. All other sessions of your account end."),
    ("share", "files:share", _FILES, "Share files or folders with a group."),
    ("unshare", "files:unshare", _FILES, "Stop sharing a file from this peer. No copy is deleted."),
    ("remove", "files:remove", _FILES, "Remove a shared file from its group. No copy is deleted."),
    ("files", "files:files", _FILES, "List the files of a group, with their seeders and leechers."),
    ("info", "files:info", _FILES, "Show a shared file and the peers that have it."),
    (
        "get",
        "get:get",
        _FILES,
        "Download shared files, each from all its peers at once. Every piece is verified.",
    ),
    (
        "link",
        "links.guests:link",
        _FILES,
        "Make a link with which anybody can fetch a shared file, without Trimaran and without an account.",
    ),
    ("links", "links.guests:links", _FILES, "List the guest links of this peer."),
    (
        "unlink",
        "links.guests:unlink",
        _FILES,
        "End a guest link, and the transfers that use it. What was fetched already stays with whoever has it.",
    ),
    (
        "send",
        "links.send:send",
        _FILES,
        "Send a file or a folder to whoever gets the link. Nobody needs an account or a tracker.",
    ),
    ("ps", "downloads:ps", _FILES, "List the downloads and shares of this peer."),
    ("pause", "downloads:pause", _FILES, "Pause a download. Complete pieces are kept, and stay shared."),
    ("resume", "downloads:resume", _FILES, "Resume a paused download."),
    ("cancel", "downloads:cancel", _FILES, "Cancel a download, and delete its unfinished file."),
    ("verify", "downloads:verify", _FILES, "Read a share or download again, and check every piece."),
    ("group", "groups:app", _GROUPS, "Create, join and manage groups."),
    ("peer", "peer:app", _RUNNING, "Run a peer, limit its bandwidth, and remove your other peers."),
    ("tracker", "operating.tracker:app", _RUNNING, "Create a cluster of trackers, and run its nodes."),
    (
        "cluster",
        "operating.cluster:app",
        _RUNNING,
        "Show the state of the cluster, and manage it as an operator.",
    ),
    (
        "completion",
        "completion:completion",
        _RUNNING,
        "Print a script with which a shell completes commands and options.",
    ),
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
        usage="Usage: trimaran COMMAND [OPTIONS] [ARGUMENTS]\n",
    )
    for index, (name, function, group, summary) in enumerate(COMMANDS):
        app.command(
            f"trimaran_cli.commands.{function}",
            name=name,
            group=group,
            help=None if name == command else summary,
            sort_key=index,
        )
    app.command(
        "trimaran_cli.commands.completion:install_completion", name="--install-completion", show=False
    )
    return app
