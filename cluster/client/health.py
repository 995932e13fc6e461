"""Diagnoses the cluster from its status: which tracker has which fault, and who can do what about it.

This is the only place that words those faults. Every sentence is written for a member who knows only that a tracker
keeps the group in sync. What an operator needs beyond that goes into the details.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from cluster.api.tracker_health import Unready
from cluster.client.survey import ClusterStatus, NodeStatus
from trimaran.formatting import format_count, format_device
from trimaran.hints import command_line
from trimaran.reports import Diagnosis

CLOCK_ERROR_MS_MAX: Final = 5_000
# One user alone can fill half of the quota. The alert in `deploy/prometheus` has the same threshold.
SPACE_WARNING_PERCENT: Final = 40
UNREACHABLE: Final = "tracker-unreachable"
FORMER_CA: Final = "tracker-former-ca"
SPACE_LOW: Final = "tracker-space-low"
REPLACEMENT: Final = (
    f"`{command_line('cluster remove', 'NODE')}`, then `{command_line('invite create', tracker=True)}`"
)


class Reader(NamedTuple):
    """The person for whom a diagnosis is worded."""

    user: str = ""
    node_id: str | None = None  # The tracker in this device's home.
    is_operator: bool = False  # Whether the reader runs the trackers that are servers.


class Location(NamedTuple):
    """Where a tracker runs. `user` and `device` are empty for a server, and if the trackers have not named them."""

    id: str
    is_in_home: bool
    user: str = ""
    device: str = ""

    @classmethod
    def of(cls, node: NodeStatus) -> Location:
        return cls(node.id, node.is_in_home, node.user, node.device)


class _Fault(NamedTuple):
    predicate: str  # It follows "The tracker on ..." as well as "The trackers on ...".
    action: str  # An imperative that starts in lower case.
    is_working: bool = False  # Whether a tracker with this fault still serves.


_FAULTS: Final = {
    "tracker-stopped": _Fault("is not running", f"start it: {command_line('start')}"),
    UNREACHABLE: _Fault("cannot be reached", "start the tracker, or check its network"),
    "tracker-disk-full": _Fault("ran out of disk space", "free up space on that disk"),
    "tracker-disk-stalled": _Fault("cannot write to a disk that hangs", "check that disk"),
    "tracker-clock": _Fault("cannot work with a wrong clock", "correct that clock"),
    "tracker-cut-off": _Fault("cannot connect to the other trackers", "check that network and its firewall"),
    FORMER_CA: _Fault("missed a change of the team's keys", f"replace it: {REPLACEMENT}"),
    "tracker-cloned": _Fault("ran twice with the same data", "stop one of the two copies", is_working=True),
    "tracker-disk-slow": _Fault("may time out on a slow disk", "check that disk", is_working=True),
    "tracker-not-ready": _Fault("cannot serve yet", "read the tracker's log if this lasts", is_working=True),
}
_CODE_BY_REASON: Final[dict[str, str]] = {
    Unready.DISK_FULL: "tracker-disk-full",
    Unready.DISK_STALLED: "tracker-disk-stalled",
    Unready.CLONED: "tracker-cloned",
    Unready.FORMER_CA: FORMER_CA,
}


def diagnose_cluster(
    status: ClusterStatus, reader: Reader, *, is_own_stopped: bool = False
) -> list[Diagnosis]:
    """Return the cluster's faults. `is_own_stopped` says that the process of the reader's own tracker is not running."""
    nodes_by_code: dict[str, list[NodeStatus]] = {}
    for node in status.nodes:
        is_stopped = is_own_stopped and node.id == reader.node_id
        if code := "tracker-stopped" if is_stopped else _fault_code(node, status):
            nodes_by_code.setdefault(code, []).append(node)
    working = working_voters(status)
    # A majority is of no use if this device reaches none of it.
    is_blocked = _tolerated_failures(status) < 0 or all(node.is_indirect for node in working)
    problems = [
        describe_fault(
            code,
            [Location.of(node) for node in nodes],
            reader,
            stops_sync=is_blocked and not _FAULTS[code].is_working and any(node.is_voter for node in nodes),
            details=[line for node in nodes for line in _details(code, node, has_quorum=not is_blocked)],
        )
        for code, nodes in nodes_by_code.items()
    ]
    if not status.quorum and not is_blocked:
        problems.append(_no_quorum(status, reader))
    return [*problems, *_joining(status), *_space(status, reader)]


def _details(code: str, node: NodeStatus, *, has_quorum: bool) -> list[str]:
    lines = [f"{node.id}: {node.reason or 'its disk is slow: writes take several seconds'}."]
    if code == UNREACHABLE and has_quorum:  # Without a quorum, no node can be removed.
        command = command_line("cluster remove", node.id)
        if node.is_in_home:
            command = command_line("device lost", f"{node.user or 'USER'}/{node.device or 'DEVICE'}")
        lines.append(f"Only if it is permanently lost, run on a device with a tracker: {command}")
    return lines


def describe_fault(
    code: str, locations: Sequence[Location], reader: Reader, *, stops_sync: bool, details: Sequence[str] = ()
) -> Diagnosis:
    """Word a fault that the trackers at `locations` have. Without locations, the fault is that of all trackers."""
    fault = _FAULTS[code]
    action = fault.action
    if code == UNREACHABLE and any(location.id == reader.node_id for location in locations):
        action = f"restart Trimaran: `{command_line('stop')}`, then `{command_line('start')}`"
    elif code == UNREACHABLE and any(location.is_in_home for location in locations):
        # If the device is on, its own status has the cause.
        action = "turn on that device and open Trimaran"
    return Diagnosis(
        code=code,
        cause=as_cause(f"{name_trackers(locations, reader)} {fault.predicate}", stops_sync=stops_sync),
        remedy=as_request(action, locations, reader),
        stops_sync=stops_sync,
        trackers=[location.id for location in locations],
        details=list(details),
    )


def as_cause(clause: str, *, stops_sync: bool) -> str:
    """Return a clause as a sentence that also says whether sync has stopped."""
    return f"{clause[0].upper()}{clause[1:]}{', so sync has stopped' if stops_sync else ''}."


def as_request(action: str, locations: Sequence[Location], reader: Reader) -> str:
    """Return an action as a sentence, which asks the people who run those trackers unless the reader is one of them."""
    ending = "" if "trimaran " in action else "."  # Users paste commands.
    people = []
    for location in locations or [Location("", is_in_home=False)]:
        if location.is_in_home:
            is_own = location.id == reader.node_id or (location.user and location.user == reader.user)
            people.append(location.user or "its owner")
        else:
            is_own = reader.is_operator
            people.append("the server's administrator")
        if is_own:
            return f"{action[0].upper()}{action[1:]}{ending}"
    return f"Ask {_enumerate(people, 'or')} to {action}{ending}"


def name_trackers(locations: Sequence[Location], reader: Reader) -> str:
    """Return a phrase such as "the tracker on ana's laptop"."""
    places = []
    for location in locations:
        if location.id == reader.node_id:
            places.append("this device")
        elif location.user:
            places.append(format_device(location.user, location.device))
        elif location.is_in_home:
            places.append("a member's device")
    if servers := [location.id for location in locations if not location.is_in_home]:
        places.append(f"the server{'s' if len(servers) > 1 else ''} {_enumerate(servers, 'and')}")
    noun = "the tracker" if len(locations) == 1 else "the trackers"
    return f"{noun} on {_enumerate(places, 'and')}" if places else noun


def _enumerate(words: Sequence[str], conjunction: str) -> str:
    *others, last = dict.fromkeys(words)
    return f"{', '.join(others)} {conjunction} {last}" if others else last


def _fault_code(node: NodeStatus, status: ClusterStatus) -> str:
    """Return the code of a node's own fault, or "". A node that merely misses the others has none."""
    if not node.reachable:
        return UNREACHABLE
    if node.reason in _CODE_BY_REASON:
        return _CODE_BY_REASON[node.reason]
    if node.reason == Unready.NO_QUORUM:
        return "tracker-cut-off" if status.quorum else ""
    if node.reason:
        return "tracker-clock" if abs(node.clock_ahead_ms) > CLOCK_ERROR_MS_MAX else "tracker-not-ready"
    return "tracker-disk-slow" if node.disk == "slow" else ""


def working_voters(status: ClusterStatus) -> list[NodeStatus]:
    """Return the voters that serve, or would do so with a quorum."""
    codes = {node.id: _fault_code(node, status) for node in status.nodes if node.is_voter}
    working = {node_id for node_id, code in codes.items() if not code or _FAULTS[code].is_working}
    return [node for node in status.nodes if node.id in working]


def _tolerated_failures(status: ClusterStatus) -> int:
    """Return how many more voters may fail. The result is negative if no majority is working."""
    return len(working_voters(status)) - (sum(node.is_voter for node in status.nodes) // 2 + 1)


def _no_quorum(status: ClusterStatus, reader: Reader) -> Diagnosis:
    """Diagnose a cluster that has no quorum, although a majority of its nodes is running."""
    working = working_voters(status)
    ids = {node.id for node in working}
    cut_off = [node for node in working if ids.intersection(node.cut_off_from)]
    locations = [Location.of(node) for node in cut_off or working]
    clause, remedy = "cannot serve yet", "Wait a few seconds."
    if cut_off:
        clause = "cannot connect to the other trackers"
        remedy = as_request("check the network between the trackers", locations, reader)
    return Diagnosis(
        code="no-quorum",
        cause=as_cause(f"{name_trackers(locations, reader)} {clause}", stops_sync=True),
        remedy=remedy,
        stops_sync=True,
        trackers=[location.id for location in locations],
        details=[] if cut_off else ["The trackers are electing a leader."],
    )


def _joining(status: ClusterStatus) -> list[Diagnosis]:
    return [
        Diagnosis(
            code="tracker-not-joined",
            cause=f"The new tracker {node_id} has not answered at its Raft address {address}, so it has not joined.",
            remedy="Start it, and let the other trackers connect to that address.",
            trackers=[node_id],
            details=[
                "If the address is wrong, empty the new tracker's data directory, and create it again with a new "
                f"invite: {command_line('invite create', tracker=True, node_id=node_id, raft='HOST:PORT')}"
            ],
        )
        for node_id, address in status.joining.items()
    ]


def _space(status: ClusterStatus, reader: Reader) -> list[Diagnosis]:
    if (status.space_used_percent or 0) < SPACE_WARNING_PERCENT:
        return []
    locations = [Location.of(node) for node in status.nodes]
    return [
        Diagnosis(
            code=SPACE_LOW,
            cause=f"The trackers have used {status.space_used_percent} % of their space for records, and may reject "
            "new files from 50 % on.",
            remedy=as_request("raise the space quota", locations, reader),
            details=[
                "The quota is a tracker's setting state_bytes_max. Deleting groups or old versions frees space."
            ],
        )
    ]


def summarize_cluster(status: ClusterStatus) -> str:
    """Say how many trackers work, and how many more failures the cluster tolerates."""
    voters = [node for node in status.nodes if node.is_voter]
    working_count, tolerated = len(working_voters(status)), _tolerated_failures(status)
    state = "online" if working_count == sum(node.reachable for node in voters) else "working"
    summary = f"{working_count} of {len(voters)} {state}"
    if tolerated < 0 or not status.quorum:
        return f"{summary}: no quorum, so changes wait"
    if len(voters) < 3:
        return f"{summary}; failover needs 3"
    if not status.tolerates_one_failure:
        return f"{summary}; another failure {'may' if tolerated else 'would'} block changes"
    return f"{summary}; tolerates {format_count(tolerated, 'failure')}"
