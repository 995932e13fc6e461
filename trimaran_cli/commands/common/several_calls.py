"""Runs the calls of a command that has several arguments, such as `get` and `share`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from trimaran.errors import Exit, TrimaranError
from trimaran.reports import DownloadResult, ShareResult
from trimaran_cli.client import CommandClient
from trimaran_cli.output import Output
from trimaran_cli.progress import ProgressDisplay


def run_calls[R: DownloadResult | ShareResult](
    client: CommandClient,
    calls: Sequence[Callable[[], R]],
    print_result: Callable[[R], None],
    out: Output,
    display: ProgressDisplay,
    *,
    calls_max: int,
    is_fatal: Callable[[TrimaranError], bool] = lambda _: False,
) -> int:
    """Run up to `calls_max` calls at once, and print their outcomes in order. Return the exit code of the first failure.

    No call starts after a fatal error, which is raised once the results of the running calls are printed.
    """
    fatal_errors: list[TrimaranError] = []

    def attempt(call: Callable[[], R]) -> R | TrimaranError | None:
        try:
            return None if fatal_errors else call()
        except TrimaranError as error:
            if not is_fatal(error):
                return error
            fatal_errors.append(error)
            return None

    def report(outcome: R | TrimaranError | None) -> int:
        if isinstance(outcome, TrimaranError):
            with display.hidden():
                out.error(outcome)
            return outcome.exit_code
        if outcome is not None:
            with display.hidden():
                display.remove(outcome.group, outcome.name)
                print_result(outcome)
        return Exit.DONE

    if len(calls) <= 1:
        exit_codes = [report(attempt(call)) for call in calls]
    else:
        from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415 - slow to load

        with ThreadPoolExecutor(calls_max) as threads:
            try:
                exit_codes = [report(outcome) for outcome in threads.map(attempt, calls)]
            except BaseException:  # On Ctrl-C, cancel the calls so that the threads can exit.
                client.close()
                raise
    if fatal_errors:
        raise fatal_errors[0]
    return next(filter(None, exit_codes), Exit.DONE)
