"""The space quota, which keeps the replicated state within the memory of a node.

The limits of the state machine multiply to hundreds of gigabytes for one account, and a restart frees none of it.
As in etcd, a node therefore stops proposing commands that add data when the state reaches a quota. Reads, logins,
removals and revocations continue, so that the space can be freed.

The first quarter of the quota is open to everyone. Above it, each quota owner may add as much as is still free
below three quarters (the dynamic threshold of Choudhury and Hahne, 1998). The largest owner is thus stopped first,
and one alone fills half of the quota. The last quarter is a reserve, of which each owner gets an equal allowance.

Every node counts the additions from the commands that it applies, and forgets them when it restarts.
"""

from __future__ import annotations

import logging
from typing import Final

from msgspec.structs import replace

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from cluster.service.rate_limits import resolve_quota_owner
from cluster.service.settings import ServiceSettings
from state_machine import commands as c
from state_machine.limits import MANIFEST_ID_CHARS
from state_machine.machine import StateMachine
from state_machine.rules.permissions import RANKS
from state_machine.schema.invites import GroupGrant, KeyGrant
from state_machine.state import sizes
from state_machine.state.idempotency_cache import request_key
from state_machine.state.rows import file_key, swarm_key
from state_machine.state.state import State
from trimaran.system.resource_limits import memory_limit_bytes

log = logging.getLogger("cluster.service")

_ACCOUNTS_MIN: Final = 16  # The reserve is divided among at least this many accounts.
# The user and the user's access keys are two quota owners, and each gets a second allowance for swarm entries.
_ALLOWANCES_PER_ACCOUNT: Final = 4
_REGISTRATIONS: Final = (c.RegisterUser, c.RegisterWithInvite)
# Some of these commands add only an entry to a group's audit log.
_ADDING_COMMANDS: Final = (
    *_REGISTRATIONS,
    c.CreateGroup,
    c.RequestJoin,
    c.AcceptRequest,
    c.EnterGroup,
    c.UpdateGroupSettings,
    c.PublishVersion,
    c.RevertFile,
    c.RenameFile,
    c.RestoreFile,
    c.SetFileEditors,
    c.PutReplica,
    c.PutTrackerOffer,
    c.AcceptReplica,
    c.ChangeClaims,
    c.ReportPeer,
)


def _adds_data(state: State, command: c.Command) -> bool:
    match command:
        case c.CreateInvite():
            # The other invites are few, and are needed to replace a lost device or add a larger node.
            return isinstance(command.grant, GroupGrant | KeyGrant)
        case c.SetRole():
            # A demotion must always work. So must a non-member's request, whose error would reveal the user's role.
            members = state.members.rows(command.group)
            member = members.get(command.user) if command.actor in members else None
            return member is not None and RANKS[command.role] >= RANKS[member.role]
        case c.WithdrawContent():
            return bool(command.digests) or not command.version
        case c.SetTag():
            return bool(command.version)
        case c.PutKeyPeer():
            return command.peer_id not in state.peers
        case c.PutSyncReport():
            return command.report is not None
        case _:
            return isinstance(command, _ADDING_COMMANDS)


def _rename_bytes(state: State, command: c.RenameFile) -> int:
    """Return how much a rename adds. It can be megabytes, because every version and swarm entry has the name."""
    if state.members.get(command.group, command.actor) is None:
        return 0  # The rule rejects this. Another error would reveal that the file exists.
    key = file_key(command.group, command.name)
    occurrences = state.entry_counts_by_file.get(key, 0) + 2 * len(state.versions.rows(key))
    before, after = (
        sizes.swarm_entry_bytes(swarm_key(command.group, name, "0" * MANIFEST_ID_CHARS))
        for name in (command.name, command.new_name)
    )
    return occurrences * max(0, after - before)


class SpaceQuota:
    """Decides whether a user or access key may add to the state. Commands in flight can exceed the quota."""

    def __init__(self, machine: StateMachine, settings: ServiceSettings) -> None:
        self._machine = machine
        self.bytes_max = min(settings.state_bytes_max, memory_limit_bytes() // 4)
        self._open_bytes = self._reserve_bytes = self.bytes_max // 4
        self._added: dict[str, int] = {}  # The bytes that each quota owner has added above the open part.
        self._allowance_used: dict[str, int] = {}  # The part of that which was added above the threshold.
        self.used_bytes = machine.state.estimated_bytes()

    @property
    def _is_reserve_in_use(self) -> bool:
        return self.used_bytes >= self.bytes_max - self._reserve_bytes

    @property
    def _allowance_bytes(self) -> int:
        accounts = max(_ACCOUNTS_MIN, len(self._machine.state.users))
        return self._reserve_bytes // (accounts * _ALLOWANCES_PER_ACCOUNT)

    def update(self, user: str = "") -> None:
        """Measure the state after a command or a snapshot, and charge the difference to `user`, if given."""
        state = self._machine.state
        used_bytes = state.estimated_bytes()
        if used_bytes <= self._open_bytes:
            self._added.clear()
            self._allowance_used.clear()
        elif user and (growth := used_bytes - self.used_bytes):
            owner = resolve_quota_owner(state, user)
            headroom = self._headroom_bytes(owner)
            used = 0 if headroom else self._allowance_used.get(owner, 0)
            self._allowance_used[owner] = max(0, used + growth - headroom)
            self._added[owner] = max(0, self._added_bytes(owner) + growth)
            if used < self._allowance_bytes <= self._allowance_used[owner]:
                log.warning("%s has used up its part of the space quota", owner)
        self.used_bytes = used_bytes

    def check(self, user: str, command: c.Command, request_id: str = "") -> None:
        """Raise `ProblemError` if the command would add data for which the user has no space."""
        state = self._machine.state
        needed_bytes = _rename_bytes(state, command) if isinstance(command, c.RenameFile) else 0
        has_space = self._free_bytes(user) > needed_bytes
        if isinstance(command, _REGISTRATIONS) and self._is_reserve_in_use:
            has_space = False  # A new account would reduce the allowances of all others.
        if has_space or not _adds_data(state, command):
            return
        if request_id and state.requests.find(request_key(user, request_id)) is not None:
            return  # The state machine only replays the outcome.
        raise ProblemError(
            kinds.OVER_LIMIT,
            "The trackers have no space for more of your data. Nothing was changed.",
            field="state_bytes_max",
            hint="Delete groups or old versions, or ask an operator to raise the space quota.",
        )

    def trim(self, announcement: c.Announcement) -> c.Announcement:
        """Omit the new swarm entries for which the user has no space. A rejection would take the peer offline."""
        # The second allowance lets the last versions that the user could publish get a seeder.
        free_bytes = self._free_bytes(announcement.user) + self._allowance_bytes
        joined = self._machine.state.swarms_by_peer.get(announcement.peer_id, ())
        updates = []
        for update in announcement.updates:
            key = swarm_key(update.group, update.name, update.manifest_id)
            if key not in joined and not update.gone:
                if free_bytes <= 0:
                    continue
                free_bytes -= sizes.swarm_entry_bytes(key)
            updates.append(update)
        return replace(announcement, updates=tuple(updates))

    def _free_bytes(self, user: str) -> int:
        """Return how much the user may still add. The result is negative above a limit."""
        owner = resolve_quota_owner(self._machine.state, user)
        headroom = self._headroom_bytes(owner)
        used = 0 if headroom else self._allowance_used.get(owner, 0)
        return min(self.bytes_max - self.used_bytes, headroom + self._allowance_bytes - used)

    def _headroom_bytes(self, owner: str) -> int:
        """Return how much an owner may add before it needs its allowance."""
        unreserved_bytes = self.bytes_max - self._reserve_bytes - self.used_bytes
        # Each added byte also lowers the threshold by one byte.
        return max(0, unreserved_bytes - self._added_bytes(owner)) // 2

    def _added_bytes(self, owner: str) -> int:
        # An owner gets no credit when someone else removes its data, but cannot have added more than exists.
        return min(self._added.get(owner, 0), max(0, self.used_bytes - self._open_bytes))
