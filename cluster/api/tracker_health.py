"""A one-line summary of the health of the tracker cluster, for `status`, errors and the web UI."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from cluster.api.types import NodeView
from trimaran.formatting import format_count
from trimaran.hints import command_line
from trimaran.network.addresses import is_local_url

INVITE = command_line("invite create", tracker=True)
NO_QUORUM = "no_quorum"  # The `reason` of a problem from a node that cannot reach a majority.
FORMER_CA = "its certificate is from a former CA, so users reject it"  # A reason why a node is not ready.


class TrackerHealth(NamedTuple):
    """The fields of a `NodeView` that the summary needs."""

    id: str
    reachable: bool
    disk: str = "ok"


def describe_tracker_health(
    trackers: Sequence[TrackerHealth | NodeView], *, may_invite: bool = True, with_details: bool = True
) -> str:
    """Say how many trackers are online, which have trouble, and how many more failures the cluster tolerates.

    A tracker with a stalled disk counts as failed. The command that adds a tracker is suggested only if
    `may_invite` is true, and the command that explains a lost quorum only with `with_details`.
    """
    offline = [tracker.id for tracker in trackers if not tracker.reachable]
    stalled = [tracker.id for tracker in trackers if tracker.disk == "stalled"]
    slow = [tracker.id for tracker in trackers if tracker.disk == "slow"]
    total, online_count = len(trackers), len(trackers) - len(offline)
    tolerated = online_count - len(stalled) - (total // 2 + 1)
    summary = f"{online_count} of {total} online"
    troubles = []
    if offline:
        troubles.append(f"{', '.join(offline)} offline")
    if stalled:
        troubles.append(f"stalled disk on {', '.join(stalled)}")
    if slow:
        troubles.append(f"slow disk on {', '.join(slow)}")
    if troubles:
        summary += f" ({'; '.join(troubles)})"
    if tolerated < 0:
        if online_count > total // 2:
            summary += ": changes wait until a majority can write to disk."
        else:
            summary += (
                f": no quorum, so changes wait until {total // 2 + 1 - online_count} more can be reached."
            )
        return f"{summary} Details: {command_line('cluster status')}" if with_details else summary
    if total < 3:
        advice = f"Add one: {INVITE}" if may_invite else "An operator can add one."
        return f"{summary}; failover needs 3. {advice}"
    if tolerated == 0:
        return f"{summary}; another failure would block changes"
    return f"{summary}; tolerates {format_count(tolerated, 'failure')}"


def only_public_tracker(running: Sequence[NodeView]) -> NodeView | None:
    """Return the tracker without which the other trackers in homes could not connect to each other, if there is one."""
    if not all(node.addresses for node in running):
        return None
    public = [node for node in running if not is_local_url(node.urls[0])]  # The current addresses come first.
    others = [node for node in running if node not in public]
    if len(public) != 1 or any(set(node.neighbours) - {public[0].id} for node in others):
        return None
    return public[0]
