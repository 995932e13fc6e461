from __future__ import annotations

from typing import Annotated, Final

from cyclopts import Parameter

from trimaran.formatting import format_time
from trimaran.reports import Rollout
from trimaran_cli.commands.common.arguments import SharedPath, WaitTimeout, parse_wait_timeout
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output
from trimaran_cli.progress import progress_notes

SHOWN_MAX: Final = 15


def rollout(
    shared: SharedPath,
    /,
    *,
    key: Annotated[str, Parameter(metavar="NAME")] = "",
    wait: bool = False,
    expect: Annotated[int, Parameter(metavar="N")] = 0,
    timeout: WaitTimeout = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Show which syncing devices have a version.

    A device is done when it has this version or a later one, and its `--exec` command has succeeded. An offline device is never
    done. Devices that need attention are listed first. GROUP/NAME@TAG counts the mirrors that follow the tag.

    `--wait` exits with 0 when all devices are done, with 5 when one has failed and no other is downloading, and with 3 if no
    device syncs the group. It does not wait for devices that exclude the share or have been offline for an hour. If this
    device syncs the share, its latest saves are published first, and a warning names those that cannot be.

    Programs that call `cached_path` are not listed. Every syncing device counts, including members' laptops. In a release job, select your servers with `--key`. A server
    that is still starting is not listed yet, so pass their number to `--expect`.

    For example:

        trimaran rollout prod/model --key servers --wait --expect 4 --timeout 30m

    Args:
        shared: The share, or with @N one version of it.
        key: Count only the devices of this access key.
        wait: Wait until all devices have it, or one has failed.
        expect: Also wait until at least this many devices are done.
    """
    timeout_seconds = parse_wait_timeout(timeout, wait=wait)
    out = common.output
    note = progress_notes(out)
    report = common.client.rollout(
        shared,
        key=key,
        wait=wait,
        expect=expect,
        timeout_seconds=timeout_seconds,
        on_progress=lambda report: note(report.summary),
        on_note=out.note,
    )
    out.result(report, lambda: _print_report(out, report))


def _print_report(out: Output, report: Rollout) -> None:
    out.lines(report.summary)
    shown = report.devices[:SHOWN_MAX]
    for device in shown:
        since = f" since {format_time(device.offline_since)}" if device.offline_since else ""
        out.lines(f"  {device.label}: {device.description}{since}")
    total = report.done + report.fetching + report.failed + report.offline + report.unwanted
    more = total - len(shown)
    if more:
        out.lines(f"  and {more} more")
    if not shown:
        out.note(report.sync_hint)
