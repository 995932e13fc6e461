from __future__ import annotations

import sys
from collections.abc import Awaitable
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from state_machine.schema.names import is_key_user
from trimaran.errors import Exit, TrimaranError
from trimaran.formatting import format_user
from trimaran.hints import LAPTOP_TRACKER_ADVICE, command_line, shell_line
from trimaran.home import DAEMON_LOG, has_tracker
from trimaran.reports import StartResult
from trimaran.system.autostart import boot_command, has_autostart, is_restarted_after_any_error
from trimaran_cli.commands.common.arguments import (
    AccountName,
    BasePort,
    DownloadLimit,
    HostPort,
    MapPort,
    UploadLimit,
)
from trimaran_cli.commands.common.prompts import prompt_for_name_if_needed
from trimaran_cli.common_options import DEFAULTS, CommonOptions, login_name
from trimaran_cli.output import Output


def start(
    *,
    name: AccountName = None,
    foreground: bool = False,
    listen: HostPort = "",
    advertise: Annotated[str, Parameter(metavar="URL,URL")] = "",
    limit_upload: UploadLimit = "",
    limit_download: DownloadLimit = "",
    base_port: BasePort = 0,
    map_port: MapPort = False,
    at_login: bool = False,
    common: CommonOptions = DEFAULTS,
) -> Awaitable[None] | None:
    """Keep the daemon running until `trimaran stop`.

    Every command starts the daemon on demand, but it then exits as soon as it has nothing to share or sync. After `start`
    it stays, seeds what you have downloaded, and runs this home's tracker. Flags such as `--listen` are saved as settings,
    except with `--foreground`.

    The first time, you only choose a name. If no cluster is known, a tracker is created on this device, so that you can
    invite others to your groups. Only invited people get an account there.

    For example:

        trimaran start
        trimaran start --foreground --listen 0.0.0.0:7300

    Args:
        foreground: Run the daemon in this process until Ctrl-C, for containers and services.
        listen: Listen for peer connections on this address.
        advertise: The addresses at which other peers can reach this device. Invites then name the first host too,
            with the port of this home's tracker.
        at_login: Also start the daemon at each login.
    """
    out = common.output
    options = common.with_flags(
        listen=listen,
        advertise=advertise,
        map_port=map_port,
        limit_upload=limit_upload,
        limit_download=limit_download,
    )

    def start_as(name: str | None) -> StartResult:
        return options.client.start(
            name=name, tracker_port=base_port or None, at_login=at_login, on_note=out.note
        )

    def begin() -> None:
        """Tell the daemon to keep running, create an account if necessary, and print the result.

        Normally the call starts a background daemon. With `--foreground`, this runs in a thread once the
        daemon in this process accepts calls, and is repeated while no tracker is reachable.
        """
        if foreground:
            report = start_as(name)  # A service has nobody to prompt.
            out.result(
                report,
                f"The daemon of {format_user(report.user)} listens on {report.listen} (process {report.pid}).",
            )
        else:
            report = prompt_for_name_if_needed(name, start_as)
            _print_report(out, report, common.home_folder / DAEMON_LOG if map_port else None)
            if not report.started and (listen or advertise or map_port):
                out.note(f"Applied the settings. The daemon listens on {report.listen}.")
            suggest_autostart(out, common.home_folder)

    if not foreground:
        begin()
        return None
    from trimaran_cli.foreground import run_in_foreground  # noqa: PLC0415 - the engine takes long to load

    async def run_as_restarted_service() -> None:
        """Run the daemon, but succeed whenever the service manager must not start it again."""
        if not has_autostart(common.home_folder):  # `stop` has removed the service, and killed its daemon.
            return
        try:
            await run_in_foreground(options, begin, out.note)
        except TrimaranError as error:
            # These last until the user acts, as when nobody is logged in or another daemon is running.
            if error.exit_code not in (Exit.USAGE, Exit.DENIED, Exit.CONFLICT):
                raise
            out.error(error)

    if is_restarted_after_any_error(common.home_folder):
        return run_as_restarted_service()
    return run_in_foreground(options, begin, out.note)


def suggest_autostart(out: Output, home: Path) -> None:
    """Tell a user at a terminal how to start the daemon at each login, unless that is set up already."""
    if sys.stdin.isatty() and not has_autostart(home):
        out.note(
            f"To keep sharing after a reboot, start at each login: {command_line('start', at_login=True)}"
        )


def _print_report(out: Output, report: StartResult, router_log: Path | None) -> None:
    lines = [f"The daemon is already running (process {report.pid})."]
    if report.started:
        lines = _started_lines(report, router_log)
    elif report.has_tracker:
        lines += _public_address_lines(report, router_log)
    if report.login_file is not None:
        lines.append(f"It starts at each login. Its entry: {report.login_file}")
        if command := boot_command(login_name()):
            lines.append(f"To start it at boot, without a login: {shell_line(*command)}")
    out.result(report, lines)


def _public_address_lines(report: StartResult, router_log: Path | None) -> list[str]:
    if report.outside_url is not None:
        return [f"New invites tell members to reach the tracker at {report.outside_url}."]
    if router_log is not None:
        return [
            f"The router forwards no port, so the tracker is reachable only on the local network. The reason is in {router_log}"
        ]
    return []


def _started_lines(report: StartResult, router_log: Path | None) -> list[str]:
    """Describe a newly started daemon. `router_log` is None unless the user asked for port mapping."""
    lines = [
        f"The daemon is running, logged in as {format_user(report.user)}. To stop it: {command_line('stop')}"
    ]
    if report.has_tracker:
        lines.append("It also runs the tracker, which other peers need to find your files.")
        lines += _public_address_lines(report, router_log)
        if report.is_cluster_new:
            lines.append(LAPTOP_TRACKER_ADVICE)
    lines.append(f"To open the web UI: {command_line('ui')}")
    # A home that uses an access key instead of an account cannot invite anyone.
    if is_key_user(report.user):
        return lines
    return [
        *lines,
        f"Next:  {command_line('share', 'FILE', group='GROUP')}     then     {command_line('invite create', 'GROUP')}",
    ]


def stop(*, common: CommonOptions = DEFAULTS) -> None:
    """Stop the daemon, and the tracker of this home if it has one.

    Synced folders first get about ten seconds to publish their latest saves, and to send them to an online device. A warning
    names what stays on this device.

    This also removes the login service, until the next `trimaran start`. Sharing and syncing resume with that command, or
    with the next one that transfers files.

    For example:

        trimaran stop
    """
    had_login_service = has_autostart(common.home_folder)
    was_running = common.client.stop(on_note=common.output.note)
    if was_running:
        stopped = "the daemon and its tracker" if has_tracker(common.home_folder) else "the daemon"
        message = f"Stopped {stopped}. To start again: {command_line('start')}"
    else:
        message = "The daemon is not running."
    lines = [message]
    if had_login_service:
        lines.append(
            "Removed the login service, so the daemon does not start at login. The next start restores it."
        )
    common.output.result({"stopped": was_running}, lines)
