"""Diagnoses why this device cannot sync, or soon may not: its network, the trackers, and the way between them.

`status`, `netcheck`, a failed command, the web UI and notifications show the result of `check_health`. `cluster status`
and the operators' commands need no daemon, so they call its core, `check_trackers`, which omits the router and a
rollback. The faults of the trackers themselves are worded in `cluster.client.faults`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.client.client import TrackerClient
from cluster.client.diagnosis import describe_failure
from cluster.client.errors import TrackerError, Unavailable
from cluster.client.faults import (
    Location,
    Reader,
    as_cause,
    as_request,
    describe_fault,
    diagnose_cluster,
    name_trackers,
    summarize_cluster,
)
from cluster.client.survey import ClusterStatus, fetch_status
from cluster.node.config import load_config
from cluster.node.data_folder import DataFolder
from cluster.node.local_cluster import log_file
from peer.embedded_tracker.node import (
    has_tracker_moved,
    is_only_tracker,
    tracker_last_contact,
    tracker_node_id,
)
from peer.errors import OutageError
from peer.home.account import signed_in_user
from peer.home.home import HomeCluster, load_cluster
from peer.home.saved_login import saved_login
from state_machine.schema.names import is_key_user
from trimaran.errors import TrimaranError, UnavailableError
from trimaran.formatting import format_time
from trimaran.hints import SWITCH_LABEL, command_line
from trimaran.home import lock_holder, tracker_folder
from trimaran.network.addresses import host_and_port, is_loopback, is_loopback_url, is_private, is_private_url
from trimaran.network.own_addresses import has_network, is_in_local_subnet
from trimaran.reports import Diagnosis, Fault, NetworkCheck
from trimaran.settings import HomeOptions, is_cluster_of_home

FIRST_RESPONSE_SECONDS: Final = 3.0
STEP_SECONDS: Final = 2.0  # For each further node, and for each step of a connection that has failed.
SILENCE: Final = timedelta(minutes=2)  # An online peer contacts its tracker several times a minute.
NO_NETWORK: Final = Diagnosis(
    code=Fault.NO_NETWORK,
    cause=as_cause("this device has no network connection", stops_sync=True),
    remedy="Connect it to a network.",
    stops_sync=True,
)


class Health(NamedTuple):
    cluster: ClusterStatus | None  # None if no tracker has responded.
    problems: list[Diagnosis]  # Those that stop sync come first.
    reader: Reader

    @property
    def outage(self) -> Diagnosis | None:
        """The first problem that stops sync."""
        return next((problem for problem in self.problems if problem.stops_sync), None)

    @property
    def summary(self) -> str:
        if self.cluster is None:
            return "none reachable, so changes wait"
        codes = {problem.code for problem in self.problems}
        is_only = len(self.cluster.nodes) == 1
        if is_only and codes & {Fault.TRACKER_MOVED, Fault.NO_CONTACT, Fault.NO_NETWORK}:
            return "the only one runs here, but no other member reaches it"
        return summarize_cluster(self.cluster)


class _Device(NamedTuple):
    """What this device knows without asking anyone."""

    reader: Reader
    cluster: HomeCluster | None
    has_network: bool
    stopped_tracker_log: Path | None  # None unless the home has a tracker whose process is not running.
    lost_contact: Diagnosis | None
    has_conflict: bool = False  # Whether that is why the home's tracker has stopped.


def outages_first(problems: Iterable[Diagnosis | None]) -> list[Diagnosis]:
    return sorted(filter(None, problems), key=lambda problem: not problem.stops_sync)


async def check_trackers(
    client: TrackerClient,
    options: HomeOptions,
    *,
    is_operator: bool = False,
    node_seconds: float = STEP_SECONDS,
) -> Health:
    """Diagnose the cluster of `client`, with the home's login if it is the home's cluster. Takes a few seconds at most."""
    home = options.home_folder
    if not is_cluster_of_home(options):
        device = _Device(Reader(), None, await asyncio.to_thread(has_network), None, None)
    else:
        device = await asyncio.to_thread(_examine_device, home)
        if not is_operator and (account := await asyncio.to_thread(saved_login, home)) is not None:
            client = client.with_login(account.login)  # Only the team learns whose and where the laptops are.
    device = device._replace(reader=device.reader._replace(is_operator=is_operator))
    cluster: ClusterStatus | None
    try:
        cluster = await fetch_status(
            client.with_timeout(FIRST_RESPONSE_SECONDS), node_seconds_max=node_seconds
        )
    except TrackerError as error:
        checks = await client.diagnose(STEP_SECONDS)
        cluster, problems = None, await asyncio.to_thread(_explain_silence, checks, device, error)
    else:
        problems = diagnose_cluster(
            cluster, device.reader, is_own_stopped=device.stopped_tracker_log is not None
        )
        if device.lost_contact is not None and not any(problem.stops_sync for problem in problems):
            problems.append(device.lost_contact)
    problems = outages_first(_with_local_cause(problem, device, client.trackers) for problem in problems)
    return Health(cluster and replace(cluster, problems=problems), problems, device.reader)


def with_diagnosis(error: TrimaranError, outage: Diagnosis | None) -> TrimaranError:
    """Replace an `OutageError` with the diagnosis, or add that to an error which says more."""
    if outage is None:
        return error
    if not isinstance(error, OutageError):
        error.details = (*error.details, outage.cause, outage.remedy)
        return error
    effect = "Nothing was changed."
    if error.outcome == "indefinite":
        effect = f"The request may have taken effect. {error.hint}"
    return UnavailableError(
        outage.cause,
        code=error.code,
        outcome=error.outcome,
        hint=f"{effect} {outage.remedy}",
        details=tuple(outage.details),
    )


def _examine_device(home: Path) -> _Device:
    """Blocks."""
    reader = Reader(signed_in_user(home) or "", tracker_node_id(home))
    is_stopped = reader.node_id is not None and lock_holder(tracker_folder(home)) is None
    log = log_file(load_config(tracker_folder(home))) if is_stopped else None
    return _Device(
        reader,
        load_cluster(home),
        has_network(),
        log,
        lost_contact(home),
        DataFolder(tracker_folder(home)).has_conflict(),
    )


def _with_local_cause(problem: Diagnosis, device: _Device, urls: Sequence[str]) -> Diagnosis:
    """Replace or extend a problem with what this device knows about itself."""
    if problem.code == Fault.TRACKER_STOPPED and device.has_conflict:
        own = [Location(device.reader.node_id or "", is_in_home=True)]
        keep = f"To keep the changes instead, stop the other trackers, and run: {command_line('tracker restore')}"
        return describe_fault(
            Fault.TRACKER_CONFLICT, own, device.reader, stops_sync=problem.stops_sync, details=[keep]
        )
    if problem.code == Fault.TRACKER_STOPPED:
        return replace(problem, details=[f"Its log is {device.stopped_tracker_log}"])
    is_remote = problem.code == Fault.TRACKER_MOVED or (
        problem.code == Fault.TRACKER_UNREACHABLE and not all(map(is_loopback_url, urls))
    )
    return NO_NETWORK if is_remote and problem.stops_sync and not device.has_network else problem


def lost_contact(home: Path) -> Diagnosis | None:
    """Diagnose a home that has the only tracker, if the other members no longer reach it. Blocks.

    Their devices may simply be off. So this counts as an outage only if the tracker has left its address since.
    """
    if not is_only_tracker(home) or (last := tracker_last_contact(home)) is None:
        return None
    config = load_config(tracker_folder(home))
    if not has_tracker_moved(home):
        if datetime.now(UTC) - last < SILENCE:
            return None
        return Diagnosis(
            code=Fault.NO_CONTACT,
            cause=f"The group depends on this device, and no other member has reached it since {format_time(last)}.",
            remedy="If their devices are on, check this device's firewall.",
        )
    match config.folder.external_url():
        case None:  # The router was not asked.
            remedy = f"Take it back to its previous network, or turn on “{SWITCH_LABEL}” in Settings."
        case "":
            remedy = "Take it back to its previous network, because they cannot connect to it here."
        case _:
            remedy = "If a member's device is on and does not find it within minutes, send that member a new invite."
    return Diagnosis(
        code=Fault.TRACKER_MOVED,
        cause="Sync has stopped: the group depends on this device, and no other member has reached it since it has changed networks or got a new address.",
        remedy=remedy,
        stops_sync=True,
        trackers=[config.node_id],
        details=[
            f"It runs the only tracker, which a member last reached on {format_time(last)}.",
            f"With trackers on three devices, sync continues while one is away: {command_line('cluster offer', 'GROUP')}",
        ],
    )


def _explain_silence(checks: list[NetworkCheck], device: _Device, error: TrackerError) -> list[Diagnosis]:
    """Diagnose a cluster of which no node has responded, from the `checks` of the way to each URL. Blocks."""
    reader, locations = device.reader, device.cluster.locations() if device.cluster else []
    if device.stopped_tracker_log is None:
        return [_explain_unreachable(locations, checks, device, error)]
    own = Location(reader.node_id or "", is_in_home=True)
    stopped = describe_fault(Fault.TRACKER_STOPPED, [own], reader, stops_sync=True)
    others = [location for location in locations if location.id not in ("", own.id)]
    return [stopped, _explain_unreachable(others, checks, device, error)] if others else [stopped]


def _explain_unreachable(
    locations: list[Location], checks: list[NetworkCheck], device: _Device, error: TrackerError
) -> Diagnosis:
    reader, cluster = device.reader, device.cluster
    if reachable := next((check for check in checks if check.is_reachable), None):
        hints = [step.hint for step in reachable.steps if step.hint]
        details = [f"A tracker accepts connections, but the request has failed: {error.message}", *hints]
        return describe_fault(Fault.TRACKER_UNREACHABLE, locations, reader, stops_sync=True, details=details)
    # Old addresses fail early, so the attempt that got furthest says the most.
    current_urls = cluster.node_urls if cluster else ()
    furthest = max(
        checks,
        key=lambda check: (
            sum(step.is_ok for step in check.steps),
            not is_private_url(check.target),
            check.target in current_urls,
        ),
    )
    problem = describe_fault(
        Fault.TRACKER_UNREACHABLE, locations, reader, stops_sync=True, details=[describe_failure(furthest)]
    )
    step = next(step for step in furthest.steps if not step.is_ok)
    if step.name in (Fault.PROXY, Fault.CLOCK):  # The other steps do not tell on which side the fault is.
        clause = f"{name_trackers(locations, reader)} cannot be reached ({step.name}: {step.detail})"
        return replace(
            problem, code=step.name, cause=as_cause(clause, stops_sync=True), remedy=step.hint, details=[]
        )
    if any(location.is_in_home for location in locations):
        if reader.node_id is None and _is_elsewhere(current_urls):
            request = as_request(f"turn on “{SWITCH_LABEL}” and send you a new invite", locations, reader)
            return replace(
                problem, remedy=f"Return to that device's network, or {request[0].lower()}{request[1:]}"
            )
        return problem
    moved = f"ask an admin for a new invite and run: {command_line('join')}"
    if is_key_user(reader.user):
        moved = "set TRIMARAN_TRACKERS."
    reasons = error.reasons if isinstance(error, Unavailable) and len(error.reasons) > 1 else {}
    each = [f"{url}: {reason}" for url, reason in reasons.items()]  # Servers fail independently.
    return replace(problem, details=[*problem.details, *each, f"If the trackers have moved, {moved}"])


def _is_elsewhere(tracker_urls: Sequence[str]) -> bool:
    """Return whether the trackers have only private IPv4 addresses, and none in a subnet of this device. Blocks."""
    hosts = [host for host, _ in map(host_and_port, tracker_urls)]
    return bool(hosts) and all(
        is_private(host) and ":" not in host and not is_loopback(host) and not is_in_local_subnet(host)
        for host in hosts
    )
