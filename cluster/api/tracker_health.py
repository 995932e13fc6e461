"""A one-line summary of the health of the tracker cluster, for `status`, errors and the web UI."""

from __future__ import annotations

from collections.abc import Mapping

from trimaran.formatting import format_count
from trimaran.hints import command_line

INVITE = command_line("invite create", tracker=True)
NO_QUORUM = "no_quorum"  # The `reason` of a problem from a node that cannot reach a majority.
FORMER_CA = "its certificate is from a former CA, so users reject it"  # A reason why a node is not ready.


def describe_tracker_health(
    online: Mapping[str, bool], *, may_invite: bool = True, with_details: bool = True
) -> str:
    """Say how many trackers are online, and how many more failures the cluster tolerates.

    `online` maps each tracker's id to whether it responds. The command that adds a tracker is suggested only if
    `may_invite` is true, and the command that explains a lost quorum only with `with_details`.
    """
    total, online_count = len(online), sum(online.values())
    tolerated = online_count - (total // 2 + 1)
    summary = f"{online_count} of {total} online"
    if offline := [tracker for tracker, is_online in online.items() if not is_online]:
        summary += f" ({', '.join(offline)} offline)"
    if tolerated < 0:
        summary += f": no quorum, so changes wait until {-tolerated} more can be reached."
        return f"{summary} Details: {command_line('cluster status')}" if with_details else summary
    if total < 3:
        advice = f"Add one: {INVITE}" if may_invite else "An operator can add one."
        return f"{summary}; failover needs 3. {advice}"
    if tolerated == 0:
        return f"{summary}; another failure would block changes"
    return f"{summary}; tolerates {format_count(tolerated, 'failure')}"
