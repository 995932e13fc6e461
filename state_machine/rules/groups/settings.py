"""Rules for what the owner of a group allows: guest links, and the fallback. `machine.py` calls one for each command."""

from __future__ import annotations

from msgspec.structs import replace

from state_machine.commands import (
    AllowGuestLinks,
    SetFallback,
)
from state_machine.draft import Draft
from state_machine.levels import GUEST_GRANTS_LEVEL
from state_machine.rules.permissions import (
    require_owner,
)
from state_machine.state.state import State

from .members import log_action


def allow_guest_links(state: State, command: AllowGuestLinks, draft: Draft) -> None:
    group, allowed = command.group, command.allowed
    require_owner(state, draft, group, command.actor, "allow guest links")
    row = state.groups.get(group)
    assert row is not None
    if row.guest_links == allowed:
        return
    revision = draft.revision if state.level >= GUEST_GRANTS_LEVEL else None
    state.put_group(group, replace(row, guest_links=allowed, guest_links_revision=revision))
    draft.emit("guest_links.changed", f"/groups/{group}/guest-links", {"allowed": allowed})
    log_action(state, draft, group, command.at_ms, command.actor, "guest links", "on" if allowed else "off")


def set_fallback(state: State, command: SetFallback, draft: Draft) -> None:
    group = command.group
    require_owner(state, draft, group, command.actor, "allow its fallback")
    row = state.groups.get(group)
    assert row is not None
    if bool(row.fallback_seed) == bool(command.seed):
        return
    state.put_group(group, replace(row, fallback_seed=command.seed))
    draft.emit("fallback.changed", f"/groups/{group}/fallback", {"allowed": bool(command.seed)})
    log_action(state, draft, group, command.at_ms, command.actor, "fallback", "on" if command.seed else "off")
