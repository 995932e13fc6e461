"""The audit log of a group, which its admins can read. An entry is an action code with parameters, not text.

A rejected command leaves no entry. An `actor` of "" means an operator or the cluster itself.
"""

from __future__ import annotations

from collections import Counter

from state_machine import limits
from state_machine.draft import Draft
from state_machine.schema.fields import ParameterValue
from state_machine.state.rows import GroupLog, LogEntry
from state_machine.state.state import State


def log_action(
    state: State,
    draft: Draft,
    group: str,
    at_ms: int,
    actor: str,
    action: str,
    /,
    **parameters: ParameterValue,
) -> None:
    """Append an entry to the group's audit log. Call this before a change that lowers the actor's role.

    Entries by admins and entries by others have separate limits, so no number of members can evict an admin's entry.
    Within each class, the most frequent pair of actor and action loses its oldest entry. A flood of one action therefore
    evicts its own entries, and does not hide what else the actor did.
    """
    member = state.members.get(group, actor)
    # An operator's transfer and a repeated removal have no actor in the group.
    is_by_admin = action in ("transfer", "kick") or (member is not None and member.is_admin)
    log = state.audit_logs.get(group) or GroupLog(())
    entries = [*log.entries, LogEntry(draft.revision, at_ms, actor, action, parameters, is_by_admin)]

    same_class = [entry for entry in entries if entry.is_by_admin == is_by_admin]
    if len(same_class) > limits.AUDIT_LOG_ENTRIES_MAX:
        counts = Counter((entry.actor, entry.action) for entry in same_class)
        # Of several equal entries, `max` returns the first, which is the oldest.
        entries.remove(max(same_class, key=lambda entry: counts[entry.actor, entry.action]))
    state.audit_logs.put(group, GroupLog(tuple(entries)))
