"""What runs on this machine, whether others reach it, and what waits for the user."""

from __future__ import annotations

from state_machine.names import is_key_user
from trimaran.client import Client
from trimaran.formatting import format_time
from trimaran.hints import NEW_KEY, command_line
from trimaran.reports import FollowReport, PsRow, Safety, Status, WaitingRequest
from trimaran_cli.client import show_each_cluster
from trimaran_cli.commands.copies import keeper_lines
from trimaran_cli.commands.downloads import new_version_line
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

REASONS_SHOWN_MAX = 3


def status(*, common: CommonOptions = DEFAULTS) -> int:
    """Show what runs, who can reach this computer, and what waits for you."""
    out = Output.of(common)

    def read(client: Client) -> Status:
        status = client.status()
        if not out.json:
            out.lines(*status_lines(status, client))
        return status

    return show_each_cluster(common, out, read, lambda _: None)


def status_lines(status: Status, client: Client) -> list[str]:
    if status.since is None and status.listen:
        peer = (
            f"A command serves the shares of {status.user} from this computer, until it ends. "
            f"To serve in the background, end it, and run: {command_line('start')}"
        )
    elif status.since is None:
        peer = f"Nothing runs: {status.user} shares nothing from this computer now. To start: {command_line('start')}"
    else:
        peer = f"The peer of {status.user} has run since {format_time(status.since)} (process {status.pid})."
    if not status.signed_in:
        ended = (
            f"The session of {status.user} has ended, so this computer shares and gets nothing. "
            f"Sign in again: {command_line('login', status.user)}"
        )
        if is_key_user(status.user):
            ended = f"The access key {status.user} was revoked or has expired, so this computer shares and gets nothing. {NEW_KEY}"
        kept = client.replicas.local()
        return [peer, ended, status.trackers_health, *(line for each in kept for line in keeper_lines(each))]
    lines = [
        *filter(
            None, (peer, status.copied_home, status.reachability, status.trackers_health, status.own_tracker)
        ),
        *status.key_warnings,
        *(line for each in status.safety for line in _safety_lines(each)),
        *map(request_line, status.requests),
    ]
    if status.since is None:
        return lines
    rows = client.transfers.list()
    return [
        *lines,
        *_waiting_lines(rows, status.followed),
        *(line for each in client.replicas.local() for line in keeper_lines(each)),
        *(new_version_line(row) for row in rows if row.has_new_version),
    ]


def _safety_lines(safety: Safety) -> list[str]:
    lines = [safety.sentence]
    for keeper in safety.waiting_keepers[:REASONS_SHOWN_MAX]:
        accepting = command_line("group keepers", safety.group, accept=keeper)
        if not safety.sentence.endswith(accepting):
            lines.append(f"{keeper} offers to keep {safety.group}. An admin can accept that: {accepting}")
    return lines


def request_line(request: WaitingRequest) -> str:
    accepting = command_line("group accept", request.group, request.user, request.role)
    return f"{request.user} asks to join {request.group}. To accept: {accepting}"


def _waiting_lines(rows: list[PsRow], followed: list[FollowReport]) -> list[str]:
    """Say which shares, downloads and followed groups stand still, and why."""
    lines = [f"{row.group}/{row.name}: {row.reason}" for row in rows if row.reason]
    if (more := len(lines) - REASONS_SHOWN_MAX) > 0:
        lines[REASONS_SHOWN_MAX:] = [f"And {more} more: {command_line('ps')}"]
    held = [
        f"{report.group}/{each.name}: {each.why}" for report in followed for each in report.command_failures
    ]
    held += [
        f"{report.group}/{each.name} is held back: {each.why}"
        for report in followed
        for each in report.held_back
        if not each.is_chosen
    ]
    if (more := len(held) - REASONS_SHOWN_MAX) > 0:
        held[REASONS_SHOWN_MAX:] = [f"And {more} more: {command_line('follow')}"]
    lines += [
        f"{each.folder} has been behind {each.group} since {format_time(each.behind_since)}."
        for each in followed
        if each.behind_since
    ]
    lines += held
    return lines + [f"Nothing of {each.group} arrives now: {each.reason}" for each in followed if each.reason]
