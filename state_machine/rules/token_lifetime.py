"""The token lifetime of a group, which is also how long members can transfer files without a tracker.

The tracker service uses the lifetime to issue tokens, and the rules use it to decide how long to store
revocations.

A revocation must be stored until every token that it covers has expired. The times returned here may therefore be too
late, but never too early.
"""

from __future__ import annotations

from state_machine.limits import TOKEN_LIFETIME_SECONDS_MAX
from state_machine.state.rows import NO_NODE
from state_machine.state.state import State


def group_token_lifetime(state: State, group: str) -> int:
    """Return the group's token lifetime in seconds, or 0 if the nodes' setting applies.

    The lifetime that the group has chosen takes precedence over the default of a self-hosted cluster.
    """
    row = state.groups.get(group)
    chosen_seconds = 0 if row is None else row.settings.token_lifetime_seconds
    return chosen_seconds or _default_seconds(state)


def longest_token_lifetime_seconds(state: State) -> int:
    """Return an upper bound on the current and past token lifetimes of all groups."""
    # The table has a row for each existing group that has ever changed its lifetime. A result of 0 means that
    # only the nodes' setting applies.
    has_own_lifetimes = len(state.earlier_token_expiries) > 0
    return TOKEN_LIFETIME_SECONDS_MAX if has_own_lifetimes else _default_seconds(state)


def last_token_expiry_ms(state: State, group: str, token_expiry_ms: int) -> int:
    """Return when all tokens that were issued for the group so far will have expired.

    A command's `token_expiry_ms` covers only the node's `token_seconds`. The group's lifetime is added here,
    because it may change between the proposal and the application of the command.
    """
    # If the group has changed its lifetime, this is when the last token from before the change expires.
    earlier_ms = state.earlier_token_expiries.get(group)
    # The sum counts both lifetimes although a token has only one. That errs on the late side, which is safe.
    expiry_ms = token_expiry_ms + group_token_lifetime(state, group) * 1000
    return expiry_ms if earlier_ms is None else max(expiry_ms, earlier_ms)


def _default_seconds(state: State) -> int:
    """Return the default lifetime: the maximum in a cluster that `trimaran start` created, and otherwise 0.

    Only such a cluster has a founder who owns a node, and that row is never removed.
    """
    has_founder = any(owner.is_founder and node != NO_NODE for node, owner in state.tracker_owners.items())
    return TOKEN_LIFETIME_SECONDS_MAX if has_founder else 0
