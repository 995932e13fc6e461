"""What runs on this machine, whether others reach it, and what waits for the user. `cli/main.py` calls the function."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from peer.api import FollowReport, PsRow
from peer.errors import not_signed_in
from peer.home.identity import load_sign_in
from state_machine.hints import command_line
from trimaran.background.join_requests import JoinRequest, waiting_requests
from trimaran.background.peer import RunningPeer, running_peer
from trimaran.commands.downloads import new_version_line
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import peer_session, signed_in
from trimaran.output import Output

TRACKER_SECONDS_MAX = 3.0
REASONS_SHOWN_MAX = 3
NO_TRACKER = (
    "No tracker answers. Running downloads continue; sharing and joining must wait. "
    f"If the trackers have moved, ask an admin of your group for a new link, and type: {command_line('join')}"
)


async def status(*, common: CommonOptions = DEFAULTS) -> None:
    """Show what runs, whether others can reach this peer, and what waits for you."""
    document, lines = await read_status(common)
    out = Output.of(common)
    out.answer(document, lambda: out.lines(*lines))


async def read_status(common: CommonOptions) -> tuple[dict[str, Any], list[str]]:
    """The status for `--json`, and for people. `start` prints the former, too."""
    from cluster.api.tracker_health import health_in_words
    from cluster.client.errors import TrackerError

    sign_in = load_sign_in(common.home_folder)
    if sign_in is None and not common.tracker_urls:
        raise not_signed_in(
            f"If you were sent a link, use `{command_line('join')}`. To begin without one: {command_line('start')}"
        )
    if sign_in is None:
        raise not_signed_in()
    peer = await running_peer(common.home_folder)
    async with peer_session(common) as session:
        own = await session.status()
        rows = await session.ps()
        waiting = _waiting_lines(rows, await session.followed()) if peer is not None else []
        page = (await session.open_page()).partition("#")[0] if peer is not None else None
    reachability = own.reachability
    groups: list[str] | None = None
    nodes: dict[str, bool] = {}  # for each tracker, whether it answers
    requests: list[JoinRequest] = []
    is_signed_in = True
    try:
        async with signed_in(common) as account:
            trackers = account.trackers.within(TRACKER_SECONDS_MAX)
            nodes = {node.id: node.reachable for node in (await trackers.status()).nodes}
            groups = [group.name for group in (await trackers.list_own_groups()).groups if group.role]
            requests = await waiting_requests(account)
    except TrackerError as error:
        is_signed_in = error.code != "unauthenticated" and not sign_in.is_refused

    document: dict[str, Any] = {
        "user": sign_in.user,
        "signed_in": is_signed_in,
        "peer_id": own.peer_id,
        "pid": peer and peer.pid,
        "since": peer and _time(peer).isoformat(),
        "listen": own.listen or None,
        "page": page,
        "groups": groups,
        "reachable": own.reachable,
        "reachability": reachability,
        "trackers": {"answering": sum(nodes.values()), "all": len(nodes)} if nodes else None,
        "requests": [request._asdict() for request in requests],
    }
    trackers_line = health_in_words(nodes) if nodes else NO_TRACKER
    if not is_signed_in:
        ended = (
            f"The session of {sign_in.user} has ended, so this machine shares and gets nothing. "
            f"Sign in again: {command_line('login', sign_in.user)}"
        )
        return document, [_peer_line(sign_in.user, peer), ended, trackers_line]
    lines = [_peer_line(sign_in.user, peer), *([reachability] if reachability else []), trackers_line]
    outdated = [new_version_line(row) for row in rows if row.has_new_version]
    return document, [*lines, *map(str, requests), *waiting, *outdated]


def _waiting_lines(rows: list[PsRow], followed: list[FollowReport]) -> list[str]:
    """Say which shares, downloads and followed groups stand still, and why."""
    from peer.follow.rules import CHOSEN_BY_USER

    lines = [f"{row.group}/{row.name}: {row.reason}" for row in rows if row.reason]
    if (more := len(lines) - REASONS_SHOWN_MAX) > 0:
        lines[REASONS_SHOWN_MAX:] = [f"And {more} more: {command_line('ps')}"]
    held = [
        f"{report.group}/{each.name} is held back: {each.why}"
        for report in followed
        for each in report.held_back
        if each.why not in CHOSEN_BY_USER
    ]
    if (more := len(held) - REASONS_SHOWN_MAX) > 0:
        held[REASONS_SHOWN_MAX:] = [f"And {more} more: {command_line('follow')}"]
    lines += held
    return lines + [f"Nothing of {each.group} arrives now: {each.reason}" for each in followed if each.reason]


def _time(peer: RunningPeer) -> datetime:
    return datetime.fromtimestamp(round(peer.since_seconds)).astimezone()


def _peer_line(user: str, peer: RunningPeer | None) -> str:
    if peer is None:
        return f"Nothing runs: {user} shares nothing from this machine now. To start: {command_line('start')}"
    return f"The peer of {user} has run since {_time(peer):%A %d %B, %H:%M} (process {peer.pid})."
