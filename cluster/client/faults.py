"""Diagnoses the cluster from its status: which tracker has which fault, and who can do what about it.

Every sentence is written for a member who knows only that a tracker keeps the group in sync. What an operator needs
beyond that, such as the node's own reason, goes into the details.

A node is *working* if it serves, or would do so with a quorum. The cluster is *blocked* if no majority is working. It
can be blocked although Raft has a quorum, as with a full disk, and can lack a quorum although it is not blocked, as in
a partition. Both stop sync.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from cluster.api.tracker_health import OTHER_CLUSTER, Unready
from cluster.client.survey import ClusterStatus, NodeStatus
from trimaran.formatting import format_count, format_device
from trimaran.hints import command_line
from trimaran.releases import OLDEST_RELEASE, is_later, is_outdated
from trimaran.reports import Diagnosis, Fault
from trimaran.version import __version__

CLOCK_ERROR_MS_MAX: Final = 5_000
# One user alone can fill half of the quota. The alert in `deploy/prometheus` has the same threshold.
SPACE_WARNING_PERCENT: Final = 40
REPLACEMENT: Final = (
    f"`{command_line('cluster remove', 'NODE')}`, then `{command_line('invite create', tracker=True)}`"
)
# Devices continue with the restored cluster once they reach it, and then reject the old one.
_KEEP_ONE: Final = "stop the old cluster's trackers, and repeat in the restored one what was done only there"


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


class _Wording(NamedTuple):
    predicate: str  # It follows "The tracker on ..." as well as "The trackers on ...".
    action: str  # An imperative that starts in lower case.
    is_working: bool = False  # Whether a tracker with this fault still serves.


_WORDINGS: Final[dict[str, _Wording]] = {
    Fault.TRACKER_STOPPED: _Wording("is not running", f"start it: {command_line('start')}"),
    Fault.TRACKER_UNREACHABLE: _Wording("cannot be reached", "start the tracker, or check its network"),
    Fault.TRACKER_DISK_FULL: _Wording("ran out of disk space", "free up space on that disk"),
    Fault.TRACKER_DISK_STALLED: _Wording("cannot write to a disk that hangs", "check that disk"),
    Fault.TRACKER_CLOCK: _Wording("cannot work with a wrong clock", "correct that clock"),
    Fault.TRACKER_CUT_OFF: _Wording(
        "cannot connect to the other trackers", "check that network and its firewall if this lasts"
    ),
    Fault.TRACKER_FORMER_CA: _Wording("missed a change of the team's keys", f"replace it: {REPLACEMENT}"),
    Fault.TRACKER_OUTDATED: _Wording(
        f"must be upgraded to Trimaran {OLDEST_RELEASE} or later", "upgrade Trimaran there"
    ),
    Fault.TRACKER_CLONED: _Wording(
        "ran twice with the same data", "stop one of the two copies", is_working=True
    ),
    Fault.TRACKER_RESTORED: _Wording(
        "came from a backup or a copy, and cannot vote before catching up with the other trackers",
        "keep Trimaran running until the other trackers are online",
    ),
    Fault.TRACKER_CONFLICT: _Wording(
        "has stopped, because it has changes that the other trackers have lost",
        f"discard those changes: {command_line('tracker rejoin')}",
    ),
    Fault.TWO_CLUSTERS: _Wording(
        "went on as a restored cluster, which devices join once they reach it, so there are two clusters",
        _KEEP_ONE,
    ),
    Fault.TRACKER_DISK_SLOW: _Wording("may time out on a slow disk", "check that disk", is_working=True),
    Fault.TRACKER_NOT_READY: _Wording("cannot serve at the moment", "read the tracker's log if this lasts"),
}
_CODE_BY_REASON: Final[dict[str, str]] = {
    Unready.DISK_FULL: Fault.TRACKER_DISK_FULL,
    Unready.DISK_STALLED: Fault.TRACKER_DISK_STALLED,
    Unready.CLONED: Fault.TRACKER_CLONED,
    Unready.FORMER_CA: Fault.TRACKER_FORMER_CA,
    Unready.RESTORED: Fault.TRACKER_RESTORED,
}


def diagnose_cluster(
    status: ClusterStatus, reader: Reader, *, is_own_stopped: bool = False
) -> list[Diagnosis]:
    """Return the cluster's faults. `is_own_stopped` says that the process of the reader's own tracker is not running."""
    nodes_by_code: dict[str, list[NodeStatus]] = {}
    for node in status.nodes:
        is_stopped = is_own_stopped and node.id == reader.node_id
        if code := Fault.TRACKER_STOPPED if is_stopped else _fault_code(node, status):
            nodes_by_code.setdefault(code, []).append(node)
    working = working_voters(status)
    # A majority in homes is of no use if this device reaches none of it. A load balancer finds the working servers.
    is_blocked = _tolerated_failures(status) < 0 or all(
        node.is_indirect and node.is_in_home for node in working
    )
    can_change = status.quorum and not is_blocked
    problems = [
        describe_fault(
            code,
            [Location.of(node) for node in nodes],
            reader,
            stops_sync=is_blocked and not _WORDINGS[code].is_working and any(node.is_voter for node in nodes),
            details=[line for node in nodes for line in _details(code, node, can_change=can_change)],
        )
        for code, nodes in nodes_by_code.items()
    ]
    if not status.quorum and not is_blocked:
        problems.append(_no_quorum(status, reader))
    if not status.quorum and _tolerated_failures(status) < 0:
        _offer_restore(problems, status, reader)
    return [
        *_upgrade_needed(status),
        *problems,
        *_other_cluster(status),
        *_joining(status),
        *_space(status, reader),
    ]


def _offer_restore(problems: list[Diagnosis], status: ClusterStatus, reader: Reader) -> None:
    """Name the repair for a cluster in which no majority can vote, with the problem of the nodes that cannot."""
    survivors = [node for node in status.nodes if node.reachable and node.is_voter]
    by_code = {problem.code: problem for problem in problems}
    missing = by_code.get(Fault.TRACKER_UNREACHABLE) or by_code.get(Fault.TRACKER_RESTORED)
    if survivors and missing is not None:
        best = max(survivors, key=lambda node: (node.applied or 0, node.id == reader.node_id))
        command = (
            command_line("tracker restore") if best.is_in_home else command_line("tracker restore", "DIR")
        )
        place = name_trackers([Location.of(best)], reader)
        missing.details.append(
            f"Only if no majority will ever vote again, continue from {place}, with: {command}"
        )


def _details(code: str, node: NodeStatus, *, can_change: bool) -> list[str]:
    if code == Fault.TRACKER_OUTDATED:
        return [f"{node.id}: it runs Trimaran {node.version}."]
    lines = [f"{node.id}: {node.reason or 'its disk is slow: writes take several seconds'}."]
    if code == Fault.TRACKER_UNREACHABLE and can_change:  # Otherwise no node can be removed.
        command = command_line("cluster remove", node.id)
        if node.is_in_home:
            command = command_line("device lost", f"{node.user or 'USER'}/{node.device or 'DEVICE'}")
        lines.append(f"Only if it is permanently lost, run on a device with a tracker: {command}")
    return lines


def describe_fault(
    code: str, locations: Sequence[Location], reader: Reader, *, stops_sync: bool, details: Sequence[str] = ()
) -> Diagnosis:
    """Word a fault that the trackers at `locations` have. Without locations, the fault is that of all trackers."""
    fault = _WORDINGS[code]
    action = fault.action
    if code == Fault.TRACKER_UNREACHABLE and any(location.id == reader.node_id for location in locations):
        action = f"restart Trimaran: `{command_line('stop')}`, then `{command_line('start')}`"
    elif code == Fault.TRACKER_UNREACHABLE and any(location.is_in_home for location in locations):
        # If the device is on, its own status has the cause.
        action = "turn on that device and open Trimaran"
    return Diagnosis(
        code=code,
        cause=as_cause(f"{name_trackers(locations, reader)} {fault.predicate}", stops_sync=stops_sync),
        remedy=f"{action.capitalize()}."
        if code == Fault.TWO_CLUSTERS
        else as_request(action, locations, reader),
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
        return Fault.TWO_CLUSTERS if node.reason == OTHER_CLUSTER else Fault.TRACKER_UNREACHABLE
    if is_outdated(node.version or ""):
        return Fault.TRACKER_OUTDATED
    if node.reason in _CODE_BY_REASON:
        return _CODE_BY_REASON[node.reason]
    if node.reason == Unready.NO_QUORUM:
        # A node refuses outdated ones, which is no fault of its network.
        is_refusing = any(is_outdated(other.version or "") for other in status.nodes)
        return Fault.TRACKER_CUT_OFF if status.quorum and not is_refusing else ""
    if node.reason:
        return (
            Fault.TRACKER_CLOCK if abs(node.clock_ahead_ms) > CLOCK_ERROR_MS_MAX else Fault.TRACKER_NOT_READY
        )
    return Fault.TRACKER_DISK_SLOW if node.disk == "slow" else ""


def working_voters(status: ClusterStatus) -> list[NodeStatus]:
    """Return the voters that serve, or would do so with a quorum."""
    codes = {node.id: _fault_code(node, status) for node in status.nodes if node.is_voter}
    working = {node_id for node_id, code in codes.items() if not code or _WORDINGS[code].is_working}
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
        code=Fault.NO_QUORUM,
        cause=as_cause(f"{name_trackers(locations, reader)} {clause}", stops_sync=True),
        remedy=remedy,
        stops_sync=True,
        trackers=[location.id for location in locations],
        details=[] if cut_off else ["The trackers are electing a leader."],
    )


def _upgrade_needed(status: ClusterStatus) -> list[Diagnosis]:
    if not is_later(status.oldest_release, __version__):
        return []
    clause = (
        f"this device runs Trimaran {__version__}, but the trackers need {status.oldest_release} or later"
    )
    return [
        Diagnosis(
            code=Fault.UPGRADE_NEEDED,
            cause=as_cause(clause, stops_sync=True),
            remedy="Upgrade Trimaran on this device.",
            stops_sync=True,
        )
    ]


def _other_cluster(status: ClusterStatus) -> list[Diagnosis]:
    if not status.other_cluster:
        return []
    return [
        Diagnosis(
            code=Fault.TWO_CLUSTERS,
            cause="There are two clusters: this one was restored, but trackers of the old one are still running. "
            "Changes in one, including removals of members, do not reach the other.",
            remedy=f"{_KEEP_ONE.capitalize()}.",
            details=[f"Of the old cluster, these are running: {', '.join(status.other_cluster)}."],
        )
    ]


def _joining(status: ClusterStatus) -> list[Diagnosis]:
    return [
        Diagnosis(
            code=Fault.TRACKER_NOT_JOINED,
            cause=f"The new tracker {node_id} has not answered at its Raft address {address}, so it has not joined.",
            remedy="Start it, and let the other trackers connect to that address.",
            trackers=[node_id],
            details=[
                "If the address is wrong, empty the new tracker's data directory, and create it again with a new "
                f"invite: {command_line('invite create', tracker=True, node_id=node_id, raft='HOST:PORT')}",
                f"If it is no longer wanted, revoke its invite: {command_line('invite revoke', 'ID', tracker=True)}",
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
            code=Fault.TRACKER_SPACE_LOW,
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
    if not status.quorum:
        return f"{summary}: no quorum, so changes wait"
    if tolerated < 0:
        return f"{summary}, so changes wait"
    if len(voters) < 3:
        return f"{summary}; failover needs 3"
    if not status.tolerates_one_failure:
        return f"{summary}; another failure {'may' if tolerated else 'would'} block changes"
    return f"{summary}; tolerates {format_count(tolerated, 'failure')}"
