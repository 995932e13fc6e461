"""Runs a command line, and converts its result or exception into an exit code.

`main` is the process's entry point, and the menu calls `dispatch` for each command that the user chooses. Modules
that are slow to load are imported only when needed.

A command is a function that returns None or an exit code, or a coroutine that does. Its parameter `common`
receives the global options.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from cyclopts import CycloptsError

from trimaran.daemon.lifecycle import restart_daemon
from trimaran.errors import Exit, TrimaranError, interrupted_error, usage_error
from trimaran.hints import shell_line
from trimaran.home import NO_HOME
from trimaran.settings import KEY_VARIABLES, key_in_environment
from trimaran.spool import INPUT_DISCARDED
from trimaran.system import processes
from trimaran.system.ownership import reject_foreign_owner
from trimaran_cli.client import release_daemons
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output, recorded_hints
from trimaran_cli.signals import treat_signals_as_ctrl_c

from .arguments import command_first, expand_stdio_dashes, menu_environment, selected_home
from .command_tree import COMMAND_GROUPS, build_app, overview
from .tracker_owners import FOLDERS_WITH_KEYS, keeping_tracker_owners
from .usage_errors import parser_error

# Commands that never log in with an access key from the environment.
_WITHOUT_ACCOUNT = (
    "cache",
    "config",
    "tracker",
    "cluster",
    "demo",
    "report",
    "send",
    "stop",
    "logout",
    "--complete-names",
)
# Commands and subcommands that change nothing.
_QUERIES = ("cat", "diff", "doctor", "list", "log", "ls", "netcheck", "report", "rollout", "status", "verify")


def main() -> NoReturn:
    if sys.getfilesystemencoding() != "utf-8":
        # In a Latin-1 locale, Python would read "Für Elise" from the disk as "FÃ¼r Elise", and publish that name.
        processes.replace_process([sys.executable, "-X", "utf8", *sys.orig_argv[1:]], os.environ)
    # Python sets a closed stream (`2>&-`) to None, and /dev/null saves checking for that everywhere. A closed stdout
    # would lose the result, so `_run` rejects it instead.
    for name, mode in (("stdin", "r"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115 - open until the process ends
    exit_code = dispatch(sys.argv[1:])
    with suppress(KeyboardInterrupt):
        release_daemons()
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, AttributeError):  # The terminal is gone, or the stream is closed.
            stream.flush()
    if exit_code:
        processes.report_failure()
    os._exit(exit_code)  # Skip interpreter shutdown, during which Ctrl-C would print a traceback.


def dispatch(arguments: Sequence[str]) -> int:
    """Run one command line and return its exit code. Errors are printed, never raised."""
    try:
        with recorded_hints() as hints:
            exit_code = _run(list(arguments))
        if hints:
            _note_home(arguments)
        return exit_code
    except BaseException as error:
        return _report(error, arguments)


def _run(arguments: list[str]) -> int:
    if sys.stdout is None:
        raise usage_error(
            "Stdout is closed, so the result could not be printed. Nothing was done.",
            "To discard the output, add: > /dev/null",
        )
    if arguments in (["--help"], ["-h"]):
        print(overview(), flush=True)
        return 0
    # A line without a command opens the menu on a terminal. `variables` is None for all other lines.
    variables = menu_environment(arguments)
    if variables is not None and sys.stdin.isatty() and sys.stdout.isatty():
        from trimaran_cli.menu.main import run_menu  # noqa: PLC0415

        os.environ.update(variables)
        key_in_environment()  # This raises if the variable is set but empty.
        return run_menu(dispatch)
    if not arguments:
        print(overview(), flush=True)
        return 2  # A missing command is a usage error.
    # From here on, `words[0]` is the command if there is one, and `-` has become /dev/stdin or /dev/stdout.
    words = expand_stdio_dashes(command_first(arguments))
    if words[0] == "help":
        words = [*words[1:], "--help"]
    app = build_app(words[0])
    function, bound, unparsed = app.parse_args(words, exit_on_error=False, print_error=False)
    # `common` stays None for the few commands without global options, such as `--help`.
    common = None
    if "common" in bound.signature.parameters:
        common = bound.arguments["common"] = bound.arguments.get("common", DEFAULTS).resolved()
    for folder in filter(None, map(bound.arguments.get, FOLDERS_WITH_KEYS)):
        reject_foreign_owner(Path(folder))  # Another user may have created it in a place such as /tmp.
    treat_signals_as_ctrl_c()
    if common is not None:
        if common.home_folder == NO_HOME and words[0] not in ("tracker", "cluster", "demo"):
            raise usage_error(
                "This user has no home folder.", "Name a folder with --home DIR, or TRIMARAN_HOME."
            )
        # An empty `key` means that no access key is set. `_use_key` unsets it, so `_run` recurses only once.
        key = key_in_environment()
        if words[0] == "cluster":
            # If the home hosts a tracker, that tracker runs only while the daemon does.
            restart_daemon(common)
        if key and words[0] not in _WITHOUT_ACCOUNT:
            _use_key(common, key)
            return _run(arguments)  # Parse again, because logging in has saved the cluster's settings.
    # `--install-completion` receives the parser itself, in its parameter `program`.
    injected = {"program": app} if "program" in unparsed else {}
    home = common.home_folder if common is not None else selected_home(words)
    with keeping_tracker_owners(words[0], bound.arguments, home):
        result = function(*bound.args, **bound.kwargs, **injected)
        if inspect.iscoroutine(result):
            from peer.daemon.log import log_to_home  # noqa: PLC0415
            from trimaran.network import event_loop  # noqa: PLC0415

            log_to_home(home)
            result = event_loop.run(result)  # Ctrl-C cancels the command, so that it can clean up.
    return int(result) if isinstance(result, int) else 0


def _use_key(common: CommonOptions, key: str) -> None:
    """Log in with the access key, and remove it from the environment so that child processes do not inherit it."""
    for variable in KEY_VARIABLES:
        os.environ.pop(variable, None)
    common.client.account.use_key(key)


def _report(error: BaseException, arguments: Sequence[str]) -> int:
    home = selected_home(arguments)
    match error:
        case SystemExit():
            return error.code if isinstance(error.code, int) else 0
        case BrokenPipeError():  # The reader of stdout, such as `head`, has exited.
            processes.discard_output(1)
            return Exit.UNEXPECTED
        case TrimaranError():
            shown = error
        case KeyboardInterrupt():
            shown = _interrupted_error(error, command_first(arguments))
        case CycloptsError():
            shown = parser_error(error, arguments)
        case _:
            from peer.rpc.errors import user_error  # noqa: PLC0415

            shown = user_error(error, home)
    try:
        _output(arguments).error(shown)
        if shown.hint and not isinstance(error, CycloptsError):
            _note_home(arguments)
    except BrokenPipeError:
        processes.discard_output(2)
    return int(shown.exit_code)


def _interrupted_error(interrupt: KeyboardInterrupt, words: Sequence[str]) -> TrimaranError:
    """Return the error for an interrupted command. Only a command that changes something may have taken effect."""
    error = interrupted_error()
    command, subcommand, *_ = (*words, "", "")
    # `share` and `send` attach notes to the exception if their input came from a pipe, which cannot be read again.
    if notes := getattr(interrupt, "__notes__", None):
        error.hint = " ".join(notes)
        error.outcome = "definite" if INPUT_DISCARDED in notes else "indefinite"
    elif command == "get":
        error.outcome = "definite"
    elif command in _QUERIES or (command in COMMAND_GROUPS and subcommand in _QUERIES):
        error.outcome, error.hint = "definite", ""
    return error


def _note_home(arguments: Sequence[str]) -> None:
    """Say that the suggested commands need `--home`, if they would otherwise use another home."""
    home = selected_home(arguments)
    if home != selected_home([]):
        _output(arguments).text_note(f"  For this home, add to each command: {shell_line('--home', home)}")


def _output(arguments: Sequence[str]) -> Output:
    """Return the output of a command line, without the parser, which may have failed."""
    return Output(json="--json" in arguments, quiet="--quiet" in arguments or "-q" in arguments)
