"""Authorization of watch events, for both live delivery and replay from the history.

The path of an event determines who may see it:

    /groups/{g}                       everyone who may see the group; for its deletion, also its last members
    /groups/{g}/join-requests/{u}     the admins of the group, and u
    /groups/{g}/invites/{i}           the admins
    /groups/{g}/members/{u}           the members, and u, who may have been removed
    /groups/{g}/...                   the members
    /users/{u}/...                    u
    /keys/...                         everyone

A `View` holds only those permissions of a user that are relevant to a set of events (a `Scope`). The check
depends on nothing but the view, so users with equal views see the same events and can share the encoded
frames.

Replayed events are checked against the user's current role, not the role at the time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from state_machine.events import Event
from state_machine.rules.tracker_owners import sees_all_groups
from state_machine.state.state import State


class _Membership(NamedTuple):
    group: str
    since_revision: int
    is_admin: bool


@dataclass(frozen=True)
class View:
    """A hashable summary of one user's permissions within a `Scope`."""

    user: str | None  # None if no event in the scope is about this user.
    sees_all_groups: bool
    known_groups: frozenset[str]  # The groups that the user is a member of, or has asked to join.
    memberships: frozenset[_Membership]

    def may_see(self, event: Event, revision: int) -> bool:
        """Return whether the user may see an event that happened at `revision`."""
        if self.user in event.former_members:
            return True
        match event.path.split("/", 4):
            case ["", "groups", group]:
                return self.sees_all_groups or group in self.known_groups
            case ["", "groups", _, "members" | "join-requests", subject] if subject == self.user:
                return True
            case ["", "groups", group, "join-requests" | "invites", _]:
                return self._was_member(group, revision, is_admin=True)
            case ["", "groups", group, *_]:
                return self._was_member(group, revision)
            case ["", "users", subject, *_]:
                return subject == self.user
            case ["", "keys", *_]:
                return True
        return False

    def _was_member(self, group: str, revision: int, *, is_admin: bool = False) -> bool:
        """Return whether the current membership already existed at `revision`.

        `is_admin` also requires that role.
        """
        member = self._by_group.get(group)
        return member is not None and member.since_revision <= revision and (member.is_admin or not is_admin)

    @cached_property
    def _by_group(self) -> dict[str, _Membership]:
        return {membership.group: membership for membership in self.memberships}


class Scope:
    """The groups and users that a set of events refers to.

    Views omit everything outside the scope, so that many users have equal views. An omission can only deny
    access, never grant it.
    """

    def __init__(self, events: Iterable[Event], first_revision: int) -> None:
        self._first_revision = first_revision
        self._groups: set[str] = set()
        self._users: set[str] = set()
        self._has_group_itself = False  # Whether any event has the path /groups/{g}.
        self._views: dict[str, View] = {}  # A cache, by user.
        for event in events:
            self._users |= event.former_members
            match event.path.split("/", 4):
                case ["", "groups", group, "members" | "join-requests", user]:
                    self._groups.add(group)
                    self._users.add(user)
                case ["", "groups", group, *rest]:
                    self._groups.add(group)
                    self._has_group_itself |= not rest
                case ["", "users", user, *_]:
                    self._users.add(user)

    def user_view(self, state: State, user: str) -> View:
        """Return the user's view. Views are cached, so discard the scope when the state changes."""
        if user not in self._views:
            self._views[user] = self._new_view(state, user)
        return self._views[user]

    def _new_view(self, state: State, user: str) -> View:
        groups = frozenset(state.groups_by_user.get(user, {}).keys() & self._groups)
        return View(
            user if user in self._users else None,
            self._has_group_itself and sees_all_groups(state, user),
            groups,
            frozenset(
                # All memberships that predate the events get the same revision, so that their views are
                # equal.
                _Membership(group, max(member.epoch, self._first_revision), member.is_admin)
                for group in groups
                if (member := state.members.get(group, user)) is not None
            ),
        )


def path_prefixes(path: str) -> Iterator[str]:
    """Yield a path and all its ancestors, for example "/a/b", "/a" and the empty root prefix."""
    while path:
        yield path
        path = path.rpartition("/")[0]
    yield ""
