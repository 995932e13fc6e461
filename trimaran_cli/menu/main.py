"""The menu's loop: show the choices, prompt for arguments, and run a command."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing
from typing import NoReturn

from rich.console import Console
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from trimaran.errors import TrimaranError
from trimaran.formatting import format_user, printable
from trimaran.hints import shell_line
from trimaran.system.processes import HANGUP_SIGNALS
from trimaran_cli.output import Output, recorded_errors
from trimaran_cli.signals import signal_handlers

from .choices import SIGNED_IN_MENU, SIGNED_OUT_MENU, Menu, all_choices
from .questions import EMPTY_REPLY, MORE, GoBackError, Questions, ask_choice
from .session import MenuSession

Dispatch = Callable[[Sequence[str]], int]

QUESTION = "What would you like to do (Enter shows the menu, q quits)"
TWO_COLUMNS_WIDTH_MIN = 76
# The pairs of command and error code that a retry with `--replace` fixes.
FIXED_BY_REPLACE = {("get", "target-exists"), ("share", "conflict")}


def run_menu(dispatch: Dispatch) -> int:
    """Run commands with `dispatch` until the user quits. Returns the exit code."""
    console = Console(highlight=False)
    console.print(Panel.fit("[bold]Trimaran[/bold]\nShare files with groups of people", border_style="cyan"))
    with closing(MenuSession()) as background, _orderly_exit():
        try:
            _loop(console, background, dispatch)
        except KeyboardInterrupt, EOFError:
            console.print()
    return 0


def _loop(console: Console, background: MenuSession, dispatch: Dispatch) -> None:
    shown: Menu | None = None  # None means that the menu must be printed again.
    page = 0
    questions = Questions(console)
    while True:
        try:
            if not background.knows_trackers():
                if not _choose_cluster(console, background, dispatch):
                    return
                continue
            user = background.signed_in_user()
            if user:
                background.start_peer()  # This keeps the daemon running, and does nothing if repeated.
            menu = SIGNED_IN_MENU if user else SIGNED_OUT_MENU
            if shown is not menu:
                _print_page(console, menu, page % len(menu), user, background.summary())
                if user:
                    for line in questions.pending_join_requests():
                        console.print(Text(printable(line), "bold yellow"))
                shown, page = menu, 0
            # After a command, repeat only the prompt, so that the output stays visible on a small terminal.
            choices = all_choices(menu)
            number = ask_choice(console, f"\n{QUESTION}", len(choices))
            if number is None:
                return
            if number in (EMPTY_REPLY, MORE):
                shown, page = None, 1 if number == MORE else 0
                continue
            try:
                _run_command(console, questions, choices[number - 1](questions), dispatch)
            except KeyboardInterrupt:  # At a prompt, Ctrl-C cancels only the choice.
                console.print()
            except TrimaranError as error:  # A prompt could not fetch its list.
                Output().error(error)
        except GoBackError:
            continue


def _orderly_exit() -> AbstractContextManager[None]:
    """Make SIGTERM and SIGHUP quit the menu cleanly, so that an idle daemon exits too.

    This also restores Ctrl-C if the parent process ignores SIGINT.
    """

    def leave(*_: object) -> NoReturn:
        raise SystemExit(0)

    handlers = dict.fromkeys((signal.SIGTERM, *HANGUP_SIGNALS), leave)
    return signal_handlers({**handlers, signal.SIGINT: signal.default_int_handler})


def _run_command(console: Console, questions: Questions, arguments: list[str], dispatch: Dispatch) -> None:
    line = shell_line("trimaran", *arguments)
    console.print(Text(f"$ {printable(line)}", "bright_black"), soft_wrap=True)
    # A command replaces the menu's signal handlers, and `_orderly_exit` restores them.
    with recorded_errors() as errors, _orderly_exit():
        exit_code = dispatch(arguments)
    if exit_code:
        console.print(Text(f"(exit code {exit_code})", "bright_black"))
    needs_replace = "--replace" not in arguments and any(
        (arguments[0], error.code) in FIXED_BY_REPLACE for error in errors
    )
    if needs_replace and questions.confirm("Replace the existing content"):
        _run_command(console, questions, [*arguments, "--replace"], dispatch)


def _print_page(console: Console, menu: Menu, page: int, user: str | None, summary: str) -> None:
    """Print a page in two columns, which fit in 24 lines, or in one column on a narrow terminal."""
    title = Text.assemble((printable(format_user(user or "Not logged in")), "bold"), f"   {summary}")
    console.rule(title, align="left", style="bright_black")
    sections = menu[page]
    number = len(all_choices(menu[:page]))
    columns = [Text(), Text()]
    for index, (heading, choices) in enumerate(sections.items()):
        is_in_first_half = 2 * index < len(sections)
        column = columns[0 if is_in_first_half else 1]
        column.append(f"\n{heading}\n", "bold cyan")
        for choice in choices:
            number += 1
            column.append(f" {number:>3}  {choice}\n")
    if page + 1 < len(menu):
        columns[1].append("\n   m  More choices\n")
    if console.width < TWO_COLUMNS_WIDTH_MIN:
        console.print(*columns, sep="")
        return
    table = Table.grid(padding=(0, 4))
    table.add_row(*(column[1:-1] for column in columns))  # Without the first and the last line break.
    console.print(table)


def _choose_cluster(console: Console, background: MenuSession, dispatch: Dispatch) -> bool:
    """Offer the ways to set up a home that has no cluster. Return False if the user quits."""
    console.print(
        "\nHow do you want to begin?\n\n"
        "   1  Share files from this device\n"
        "   2  Join a group with an invite\n"
        "   3  Use an existing cluster: I have the addresses of its trackers\n"
        "   4  Watch the demo first (half a minute)\n"
        "   q  Quit"
    )
    number = ask_choice(console, "\nYour choice", 4)
    questions = Questions(console)
    if number is None:
        return False
    if number == 3:
        addresses = questions.text("The trackers' addresses, separated by commas (like https://host:7000)")
        ca = questions.text("The file with the cluster's CA certificate")
        background.use_trackers(addresses, ca)
    elif number not in (EMPTY_REPLY, MORE):  # Otherwise the caller shows these choices again.
        _run_command(console, questions, [{1: "start", 2: "join", 4: "demo"}[number]], dispatch)
    return True
