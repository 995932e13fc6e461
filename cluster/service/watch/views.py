"""Who may see which event. `hub.py` asks, both for new events and for those from the history.

The path of an event determines the users who may see it:

    /groups/{g}                       all who may know of the group; its deletion, also its last members
    /groups/{g}/join-requests/{u}     the admins of the group, and u
    /groups/{g}/invites/{i}           the admins
    /groups/{g}/members/{u}           the members, and u, who may have been removed
    /groups/{g}/...                   the members
    /users/{u}/...                    u
    /keys/...                         everyone

A `View` has a user's rights, as far as they matter for some events. The check gets the view, and neither the user nor the
state. So users with equal views see the same, and can share encoded events.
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
    user: str | None  # None if no event is about this user
    sees_all_groups: bool
    known_groups: frozenset[str]  # in which the user is a member, or asks to join
    memberships: frozenset[_Membership]

    def may_see(self, event: Event, revision: int) -> bool:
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
        """Whether the present membership had begun at that revision. With `is_admin`, it must be an admin's."""
        member = self._by_group.get(group)
        return member is not None and member.since_revision <= revision and (member.is_admin or not is_admin)

    @cached_property
    def _by_group(self) -> dict[str, _Membership]:
        return {membership.group: membership for membership in self.memberships}


class Scope:
    """What some events are about. A view leaves out all else, so that many users have the same. That grants nothing."""

    def __init__(self, events: Iterable[Event], first_revision: int) -> None:
        self._first_revision = first_revision
        self._groups: set[str] = set()
        self._users: set[str] = set()
        self._has_group_itself = False
        self._views: dict[str, View] = {}  # by user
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

    def view_of(self, state: State, user: str) -> View:
        """Return the user's view. It is cached, so use a scope only while the state does not change."""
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
                _Membership(group, max(member.epoch, self._first_revision), member.is_admin)
                for group in groups
                if (member := state.members.get(group, user)) is not None
            ),
        )


def rights_path(path: str) -> str:
    """Return a path that the same users may see: one for all files and swarms of a group."""
    match path.split("/", 4):
        case ["", "groups", group, "files", _]:
            return f"/groups/{group}/files"
    return path


def prefixes_of(path: str) -> Iterator[str]:
    while path:
        yield path
        path = path.rpartition("/")[0]
    yield ""
