from __future__ import annotations

from collections.abc import Callable

import msgspec

from trimaran.client import Client
from trimaran.errors import TrimaranError
from trimaran.hints import shell_line
from trimaran.home import nested_homes
from trimaran_cli.common_options import CommonOptions
from trimaran_cli.output import Output


def show_each_cluster[R](
    common: CommonOptions, read: Callable[[Client], R], show: Callable[[Output, R], None]
) -> int:
    """Call `read` and `show` for each cluster of the home, continuing after errors. Return the first error's exit code.

    With `--json`, lists are concatenated. Any other result gets those of the additional clusters in `other_clusters`.
    """
    out = common.output
    reports, exit_code = [], 0
    client = common.client
    for cluster in client.clusters():
        if cluster.home != client.home and not out.json:
            out.lines("", f"In another cluster ({shell_line('--home', cluster.home)}):")
        try:
            reports.append(read(cluster))
        except TrimaranError as error:
            if len(client.clusters()) == 1:
                raise  # The top-level handler adds context to the hint.
            out.error(error)
            exit_code = exit_code or error.exit_code
            continue
        if not out.json:
            show(out, reports[-1])
    if out.json and reports:
        first, *others = msgspec.to_builtins(reports)
        if isinstance(first, list):
            out.result([row for rows in (first, *others) for row in rows], "")
        else:
            out.result(first | {"other_clusters": others} if others else first, "")
    return exit_code


def note_other_clusters(common: CommonOptions) -> None:
    """Say how to see the home's other clusters, after a command that has shown only the first."""
    for home in nested_homes(common.home_folder):
        common.output.text_note(
            f"This home is in another cluster too. To check that one, add: {shell_line('--home', home)}"
        )
