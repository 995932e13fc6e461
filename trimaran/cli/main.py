"""The entry point of the `trimaran` command: runs a command line, and ends with its exit code.

`__main__.py` calls `main`, and the menu calls `dispatch` for each command that the user chooses.

Most imports are inside functions, so that `trimaran --help` starts quickly, and so that Ctrl-C while modules are loaded
prints no traceback.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NoReturn

if TYPE_CHECKING:
    from pathlib import Path

    from trimaran.common_options import CommonOptions
    from trimaran.output import Output

# Commands that start or stop peers and trackers themselves. The others need the background peer, if there is one.
_WITHOUT_PEER = frozenset({"start", "stop", "status", "login", "peer", "tracker", "demo", "send"})


def main() -> NoReturn:
    if sys.getfilesystemencoding() != "utf-8":
        # In a Latin-1 locale, Python would read "Für Elise" from the disk as "FÃ¼r Elise", and publish that name.
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606
    # Python has None for a stream that the caller closed (`2>&-`). An empty stream spares every user of it a check.
    # Stdout stays None, because the answer would be lost; `_run` refuses that.
    for name, mode in (("stdin", "r"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115 - open until the process ends
    exit_code = dispatch(sys.argv[1:])
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, AttributeError):  # the terminal is gone, or the stream was closed
            stream.flush()
    os._exit(exit_code)  # without Python's own shutdown, in which a Ctrl-C would print a traceback


def dispatch(arguments: Sequence[str]) -> int:
    """Run one command line and return its exit code. Errors are printed, never raised."""
    try:
        from trimaran.output import Output
        from trimaran.settings import from_environment, is_true

        # The parser may fail before it knows the options, and its error must be printed in the right form.
        out = Output(
            json="--json" in arguments or is_true(from_environment("--json")),
            quiet="--quiet" in arguments or "-q" in arguments,
        )
    except KeyboardInterrupt:
        return 130
    try:
        return _run(list(arguments))
    except BaseException as error:
        return _report(error, arguments, out)


def _run(arguments: list[str]) -> int:
    from state_machine.hints import shell_line
    from trimaran.common_options import DEFAULTS, NO_HOME
    from trimaran.errors import usage_error
    from trimaran.other_clusters import forget_group, other_homes
    from trimaran.output import Output
    from trimaran.settings import uses_cluster_of_home

    from .arguments import command_first
    from .command_tree import build_app
    from .home_choice import home_for, in_home, is_for_each_cluster

    if sys.stdout is None:
        raise usage_error(
            "Stdout is closed, so the answer could not be printed. Nothing was done.",
            "If you do not need the answer, add: > /dev/null",
        )
    words = command_first(arguments)
    app = build_app(words[0] if words else "")
    if not arguments:
        if sys.stdin.isatty() and sys.stdout.isatty():
            from trimaran.menu.main import run_menu

            return run_menu(dispatch)
        app.help_print([])
        return 2  # a missing command is a usage error, as it is for `uv`
    function, bound, *_ = app.parse_args(words, exit_on_error=False, print_error=False)
    common = bound.arguments.get("common", DEFAULTS if "common" in bound.signature.parameters else None)
    if (
        common is not None
        and common.home_folder == NO_HOME
        and words[0] not in ("tracker", "cluster", "demo")
    ):
        raise usage_error("This user has no home folder.", "Name a folder with --home DIR, or TRIMARAN_HOME.")
    others = other_homes(common.home_folder) if common is not None and uses_cluster_of_home(common) else []
    if common is None or not others:
        return _call(function, bound, words)
    home = home_for(common, words, bound.arguments)
    if home != common.home_folder:
        exit_code = dispatch(in_home(words, home))
        if exit_code == 0 and words[:2] in (["group", "leave"], ["group", "delete"]):
            forget_group(home, bound.arguments["group"])
        return exit_code
    exit_code = _call(function, bound, words)
    if not common.json and is_for_each_cluster(words, bound.arguments):  # scripts expect one document
        for other in others:
            Output.of(common).lines("", f"In another cluster ({shell_line('--home', other)}):")
            exit_code = dispatch(in_home(words, other)) or exit_code
    return exit_code


def _call(function: Callable[..., object], bound: inspect.BoundArguments, words: list[str]) -> int:
    """Call the function of a command, and return its exit code."""
    from .arguments import home_of

    result = function(*bound.args, **bound.kwargs)
    if inspect.isawaitable(result):
        from trimaran.background.at_login import mend_login_files
        from trimaran.signals import run_async

        from .log import log_to_home

        mend_login_files()
        common = bound.arguments.get("common")
        log_to_home(common.home_folder if common is not None else home_of(words))
        if common is not None and words[0] not in _WITHOUT_PEER:
            result = _with_background_peer(common, result)
        result = run_async(result)
    return int(result) if isinstance(result, int) else 0


async def _with_background_peer(common: CommonOptions, command: Awaitable[object]) -> object:
    """Run a command, after starting the background peer again if the user wants one and it has ended."""
    from trimaran.background.peer import ensure_running

    try:
        await ensure_running(common)
    except BaseException:
        if inspect.iscoroutine(command):
            command.close()
        raise
    return await command


def _report(error: BaseException, arguments: Sequence[str], out: Output) -> int:
    """Print an error and return its exit code."""
    from cyclopts import CycloptsError

    from peer.api import Exit
    from state_machine.hints import command_line, shell_line
    from trimaran.errors import user_error

    from .arguments import home_of
    from .usage_errors import parser_error

    if isinstance(error, SystemExit):
        return error.code if isinstance(error.code, int) else 0
    if isinstance(error, BrokenPipeError):  # the reader of the answer has ended, like `head`
        _discard(1)
        return Exit.UNEXPECTED
    shown = (
        parser_error(error, arguments)
        if isinstance(error, CycloptsError)
        else user_error(error, home_of(arguments))
    )
    if shown.exit_code is Exit.CLUSTER_UNAVAILABLE and _has_stopped_tracker(home_of(arguments)):
        shown.hint = f"{shown.hint} The tracker of this home runs only after: {command_line('start')}".strip()
    try:
        out.error(shown)
        if "trimaran " in shown.hint and not out.json and home_of(arguments) != home_of([]):
            out.note(f"  Add this to the command: {shell_line('--home', home_of(arguments))}")
    except BrokenPipeError:
        _discard(2)
    return int(shown.exit_code)


def _has_stopped_tracker(home: Path) -> bool:
    from trimaran.background.peer import is_kept_running
    from trimaran.background.tracker import has_tracker

    return has_tracker(home) and not is_kept_running(home)


def _discard(descriptor: int) -> None:
    """Let later output to a stream vanish, so that flushing it at the end does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
