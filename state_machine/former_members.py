"""Queries about the people who have left a group or were removed, and about who controls the cluster.

A former member has no row. The group's audit log is the only record, also in stored states of every release.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from .schema.views import ControllerView
from .state.rows import LogEntry
from .state.state import State


def departures(state: State, group: str) -> dict[str, LogEntry]:
    """Return the entry of each user's latest removal or leave, oldest first. The user may have joined again."""
    log = state.audit_logs.get(group)
    found: dict[str, LogEntry] = {}
    for entry in log.entries if log else ():
        if entry.action in ("kick", "leave"):
            user = str(entry.parameters.get("user", entry.actor))
            found.pop(user, None)
            found[user] = entry
    return found


def must_remove_again(state: State, group: str, user: str, revision: int, at_ms: int) -> bool:
    """Whether a rollback has undone a user's removal, which was made at this revision and Unix time."""
    member = state.members.get(group, user)
    # After `tracker restore` or `cluster confirm-access`, an operator has decided who has access.
    if not state.timelines.unconfirmed_rollback_ms or member is None or member.is_key:
        return False
    # Either test alone shows that the user was admitted again. The second one holds even if the clock went back.
    departure = departures(state, group).get(user)
    if member.since_ms > at_ms or (departure and departure.revision >= revision):
        return False
    # If the members who stayed have all joined in the lost changes, the group would be deleted.
    return len(state.human_members(group)) > 1


def controllers(state: State, group: str, cluster_nodes: Collection[str]) -> list[ControllerView]:
    """Return the group's members and former members who have a tracker's data or an operator's certificate.

    `cluster_nodes` are the ids of the cluster's current nodes. A removed node counts until the CA is rotated. An
    operator whose key is not on a node is attributed to the user who has the operator's name.
    """
    node_ids = defaultdict(list)
    for node_id, device in sorted(state.tracker_devices.items()):
        node_ids[device.user].append(node_id)
    operators = {row.name for row in state.operators.values() if not (row.node_id or row.revoked_ms)}
    departed = departures(state, group)
    views = []
    for user in sorted({*node_ids, *operators}):
        is_member = user in state.users and state.members.get(group, user) is not None
        if is_member or user in departed:
            view = ControllerView(
                user=user,
                is_member=is_member and not state.users[user].is_disabled,
                node_ids=node_ids[user],
                is_operator=user in operators,
                has_all_trackers=set(cluster_nodes) <= set(node_ids[user]),
            )
            views.append(view)
    return views
