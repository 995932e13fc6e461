"""The verbs for this machine: starting and stopping its peer, its status, and its page."""

from __future__ import annotations

import asyncio
import os
import time
import zlib
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Final

from cluster.api import types as t
from cluster.api.network.ports import free_port
from cluster.api.tracker_health import health_in_words
from peer.background.copied_tracker import set_aside_folder
from peer.background.tracker import create_tracker, outside_url, reached_at, tracker_report
from peer.errors import not_signed_in, translated_errors
from peer.home.home import load_cluster
from peer.home.identity import load_sign_in
from peer.home.kept_account import keep_new_account, kept_account
from peer.home.settings_file import save_trackers
from peer.verbs import config, copies, groups
from peer.verbs.host import Host, Port, call_peer, performs
from peer.verbs.key_expiry import admin_warnings, own_key_warnings
from state_machine.limits import USER_NAME_CHARS_MAX
from state_machine.names import is_key_user, name_fault
from trimaran.client import Client
from trimaran.errors import TrimaranError, usage_error
from trimaran.hints import command_line
from trimaran.home import (
    CHOSEN_ADDRESS,
    KEEP_RUNNING,
    chosen_address,
    has_tracker,
    home_folder,
    lock_holder,
    other_homes,
)
from trimaran.reports import OnNote, StartReport, Status, TrackerCount
from trimaran.settings import (
    CLUSTER_KEYS,
    ConfigEntry,
    HomeOptions,
    options_of_home,
    uses_cluster_of_home,
)

TRACKER_SECONDS_MAX: Final = 3.0
BROWSER_SECONDS: Final = 120.0  # How long an idle daemon waits for a browser to open the web UI.
FIRST_PEER_PORT: Final = 7300
OTHER_HOMES_PORTS: Final = range(7400, 9900)
NO_TRACKER: Final = (
    "none reachable, so changes wait; downloads between members continue until their tokens expire."
)


@performs(Client._start)
async def start(
    host: Host,
    overrides: dict[str, ConfigEntry],
    name: str | None,
    tracker_port: Port | None,
    on_note: OnNote,
) -> StartReport:
    options, home = replace(host.options, overrides=host.options.overrides | overrides), host.home.folder
    note_unused_name(options, name, on_note)
    if host.is_on_demand and uses_cluster_of_home(options):
        await _start_other_clusters(home, on_note)
    if load_sign_in(home) is None and kept_account(home) is None:
        options = _prepare_account(options, name, tracker_port)
    if host.is_on_demand and host.running_engine is None and not options.entries()["listen"].value:
        options = options.with_flags(listen=_choose_address(home))
    if options != host.options:
        await host.reconfigure(options)
    has_started = await host.serve()
    if host.is_on_demand:  # A foreground daemon gets its flags at every start.
        (home / KEEP_RUNNING).touch()
        flags = {key: entry.value for key, entry in options.overrides.items() if entry.source == "flag"}
        await config.save(host, {key: value for key, value in flags.items() if key not in CLUSTER_KEYS})
    engine, usual = await host.engine(), chosen_address(home)
    if has_started and usual == host.settings.listen != engine.listen_address:
        on_note(
            f"{usual} is in use, so the daemon listens on {engine.listen_address}. A firewall may have to allow that port."
        )
    return StartReport(
        user=engine.signed_in_as,
        peer_id=engine.peer_id,
        pid=os.getpid(),
        listen=engine.listen_address,
        started=has_started,
        has_tracker=has_tracker(home),
        outside_url=outside_url(home),
    )


async def _start_other_clusters(home: Path, on_note: OnNote) -> None:
    for other in other_homes(home):
        try:
            await call_peer(options_of_home(other), Client.start)
        except TrimaranError as error:
            on_note(f"The daemon of another cluster, in {other}, did not start: {error.message}")


def _choose_address(home: Path) -> str:
    """Choose a port that the home keeps, so that a firewall can allow it.

    Homes begin their search at different ports, because the port of a stopped home looks free.
    """
    first_port = FIRST_PEER_PORT
    if home != home_folder(""):
        first_port = OTHER_HOMES_PORTS[zlib.crc32(bytes(home)) % len(OTHER_HOMES_PORTS)]
    address = f"0.0.0.0:{free_port(first_port)}"
    (home / CHOSEN_ADDRESS).write_text(address, encoding="utf-8")
    return address


def _prepare_account(options: HomeOptions, name: str | None, tracker_port: int | None) -> HomeOptions:
    """Choose a password, and create the home's tracker. Return the options with it. The peer registers when it starts."""
    home = options.home_folder
    if options.tracker_urls and not has_tracker(home):
        raise not_signed_in()
    if name is None:
        raise name_needed(
            f"If you were sent a link, use `{command_line('join')}`. Else: {command_line('start', name='NAME')}"
        )
    if fault := name_fault(name, "name"):  # before a tracker is made for an account that it would refuse
        raise usage_error(f"{fault[0].upper()}{fault[1:]}.", "Choose another name.")
    if len(name) > USER_NAME_CHARS_MAX:
        raise usage_error(f"A name has at most {USER_NAME_CHARS_MAX} characters.", "Choose a shorter name.")
    if not has_tracker(home):
        options = create_tracker(options, tracker_port)
        save_trackers(options)
    keep_new_account(home, name)
    return options


def name_needed(hint: str) -> TrimaranError:
    return usage_error(
        "This home has no account yet, and a new one needs your name.", hint, code="name-needed"
    )


def note_unused_name(options: HomeOptions, name: str | None, on_note: OnNote) -> None:
    sign_in = load_sign_in(options.home_folder)
    if name and sign_in is not None and sign_in.user != name:
        on_note(f"This home has the account {sign_in.user} already, so --name does not count.")


@performs(Client.status)
async def status(host: Host) -> Status:
    home = host.options.home_folder
    if (sign_in := load_sign_in(home)) is None:
        first_steps = f"If you were sent a link, use `{command_line('join')}`. To begin without one: {command_line('start')}"
        raise not_signed_in(None if host.options.tracker_urls else first_steps)
    own = await (await host.session()).status()
    peer = lock_holder(home) if host.running_engine or host.is_persistent else None
    nodes: dict[str, bool] = {}  # for each tracker, whether it answers
    names, requests, is_signed_in, safety = None, [], True, []
    computers: list[t.OwnPeerView] = []
    key_warnings: list[str] = []
    try:
        async with host.account() as account:
            quick = account.trackers.within(TRACKER_SECONDS_MAX)
            views = (await quick.status()).nodes
            nodes = {node.id: node.reachable for node in views}
            roles = {group.name: group.role for group in (await quick.list_own_groups()).groups if group.role}
            names = list(roles)
            own_peers = await quick.list_peers()
            computers = own_peers.peers
            led = [name for name in names if roles[name] in ("owner", "admin")][: copies.GROUPS_JUDGED_MAX]
            key_warnings = own_key_warnings(own_peers) + await admin_warnings(quick, led)
        requests = await groups.waiting_requests(host)
        # Readers and keys can do nothing for a group's safety.
        if not is_key_user(sign_in.user) and (judged := [name for name in names if roles[name] != "reader"]):
            safety = await copies.safety_of(host, judged, await copies.trackers_fault(host, views))
    except TrimaranError as error:
        is_signed_in = error.code != "unauthenticated" and not sign_in.is_refused
    reached = reached_at(home)
    return Status(
        user=sign_in.user,
        signed_in=is_signed_in,
        peer_id=own.peer_id,
        computer=next((each.name for each in computers if each.peer_id == own.peer_id), None),
        copied_home=_copied_home_in_words(home, own.peer_id, computers),
        pid=peer.pid if peer else None,
        since=datetime.fromtimestamp(round(peer.since_seconds)).astimezone().isoformat() if peer else None,
        listen=own.listen,
        page=(await host.open_page()).partition("#")[0] if peer and own.listen else None,
        groups=names,
        reachable=own.reachable,
        reachability=own.reachability,
        trackers=TrackerCount(answering=sum(nodes.values()), all=len(nodes)) if nodes else None,
        trackers_health=health_in_words(nodes, may_invite=has_tracker(home))
        if nodes
        else f"{NO_TRACKER} {_way_to_trackers(home)}",
        requests=requests,
        safety=safety,
        key_warnings=key_warnings,
        tracker_reached_at=reached.isoformat() if reached else None,
        own_tracker=tracker_report(home, is_alone=len(nodes) == 1) if has_tracker(home) else "",
        followed=await (await host.session()).followed(),
    )


def _copied_home_in_words(home: Path, peer_id: str, computers: list[t.OwnPeerView]) -> str | None:
    names = {each.peer_id: each.name or each.peer_id for each in computers}
    sentences = []
    if (folder := set_aside_folder(home)).exists() and not has_tracker(home):
        sentences.append(
            f"The tracker of this home runs on another computer, so its copy here stays off. You may delete {folder}."
        )
    for each in computers:
        if each.peer_id == peer_id and each.copy_of in names:
            sentences.append(
                f"This home is a copy of that on {names[each.copy_of]}. Both ran at once, so it got a key of its own, "
                f"as the computer {each.name}."
            )
    if copies := [names[each.peer_id] for each in computers if each.copy_of == peer_id]:
        sentences.append(
            f"This home was copied to {', '.join(copies)}, and each copy has a key of its own. "
            f"If that was not you, change your password: {command_line('passwd')}"
        )
    return " ".join(sentences) or None


def _way_to_trackers(home: Path) -> str:
    """Say why no tracker may answer, and what helps."""
    if has_tracker(home):
        return f"The tracker on this computer runs only after: {command_line('start')}"
    if (sign_in := load_sign_in(home)) and is_key_user(sign_in.user):
        return "If the trackers have moved, name their addresses in TRIMARAN_TRACKERS."
    if (cluster := load_cluster(home)) is not None and cluster.is_in_a_home:
        return (
            "The tracker is on a member's computer, which may be off, asleep or in another network. "
            "While this peer runs, it finds the tracker again by itself. If that computer is gone for good, your files "
            "stay, and a member must begin the group anew. "
            f"If it is on and this lasts, ask its owner for a new link, and type: {command_line('join')}"
        )
    return f"If the trackers have moved, ask an admin of your group for a new link, and type: {command_line('join')}"


@performs(Client.trackers)
async def trackers(host: Host) -> t.StatusAnswer:
    with translated_errors():
        async with host.trackers() as client:
            return await client.within(TRACKER_SECONDS_MAX).status()


@performs(Client.ui)
async def open_page(host: Host) -> str:
    host.needed_until = time.monotonic() + BROWSER_SECONDS
    return await host.open_page()


@performs(Client._keep_serving)
async def keep_serving(host: Host) -> None:
    await host.engine()
    await asyncio.Event().wait()
