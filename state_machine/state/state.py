"""The tables of the replicated state, and the indexes and counts derived from them.

The rules (`state_machine/rules/`) change the tables, and `queries.py` reads them. A table that has derived data is
changed only through a method of `State`, which updates both. `snapshot.py` saves and loads the tables, and rebuilds the
derived data by calling the same methods.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from typing import Any, Final, Literal

import msgspec

from state_machine import limits
from state_machine.invites import NodeInvite
from state_machine.levels import FIRST_LEVEL

from .answered_requests import AnsweredRequests
from .rows import (
    Claim,
    DeviceLink,
    File,
    Group,
    GroupLink,
    GroupLog,
    Holding,
    Invitation,
    JoinRequest,
    Keeper,
    Member,
    OfflineTime,
    OldVersion,
    Operator,
    OperatorAct,
    Peer,
    Quarantine,
    Rejection,
    RemovedFile,
    Revocation,
    RevokedSession,
    SigningKey,
    TrackerOwner,
    User,
    Witnesses,
    author_key,
    file_key,
    keeper_key,
    split_swarm_key,
    swarm_key,
)
from .tables import NestedTable, Table

# Sets, kept as dicts to None: the garbage collector does not track dicts of strings, but tracks sets of them.
# Their order differs between nodes after a snapshot was loaded, so sort them before iterating.
Index = dict[str, dict[str, None]]


class SwarmCount(msgspec.Struct, gc=False):
    """Peers of one swarm that can be asked for pieces: neither hidden nor quarantined."""

    seeders: int = 0
    leechers: int = 0


NO_COUNT: Final = SwarmCount()


class State:
    def __init__(self) -> None:
        self.revision = 0
        self.level = FIRST_LEVEL  # of the log; see `state_machine/levels.py`
        self.registration: Literal["open", "invitation"] = "open"

        self.users: Table[User] = Table()
        self.invitations: Table[Invitation] = Table(16)
        self.revoked_sessions: NestedTable[RevokedSession] = NestedTable()  # user, session id
        self.device_links: NestedTable[DeviceLink] = NestedTable()  # user, hash of the secret
        self.session_floors: Table[int] = Table()  # user: sessions that expire until then (ms) have ended
        self.groups: Table[Group] = Table()
        self.members: NestedTable[Member] = NestedTable()  # group, user
        self.join_requests: NestedTable[JoinRequest] = NestedTable()  # group, user
        self.rejections: NestedTable[Rejection] = NestedTable()  # group, user
        self.group_links: NestedTable[GroupLink] = NestedTable()  # group, hash of the secret
        self.group_logs: Table[GroupLog] = Table()
        self.files: NestedTable[File] = NestedTable()  # group, name
        self.versions: NestedTable[File] = NestedTable()  # file key, number: the earlier versions
        self.last_numbers: NestedTable[int] = NestedTable()  # group, name that no file has any more
        self.old_versions: NestedTable[OldVersion] = NestedTable()  # file key, manifest id
        self.holdings: NestedTable[Holding] = NestedTable()  # swarm key, peer id
        self.keepers: NestedTable[Keeper] = NestedTable()  # group, peer id
        self.claims: NestedTable[Claim] = NestedTable()  # keeper key, file name
        self.removed_files: NestedTable[RemovedFile] = NestedTable()  # group, revision; the oldest first
        self.peers: Table[Peer] = Table()
        self.leases: Table[int] = Table()  # peer id: renewal counter, which is a revision
        self.quarantines: NestedTable[Quarantine] = NestedTable()  # group, peer id
        self.witnesses: NestedTable[Witnesses] = NestedTable()  # group, peer id
        self.revocations: NestedTable[Revocation] = NestedTable()  # group, revocation key
        self.offline_times: Table[OfflineTime] = Table(16)  # by group
        self.heard_epochs: Table[int] = Table()  # peer id: the latest revocation that it has confirmed
        self.signing_keys: Table[SigningKey] = Table(16)
        self.operators: Table[Operator] = Table(16)  # by key
        self.operator_acts: Table[OperatorAct] = Table(16)  # by number, modulo their largest number of rows
        self.acts_done: Table[bool] = Table(16)  # by number: False if refused; no row if the end is unknown
        self.new_cas: Table[int] = Table(16)  # key of each CA that a rotation has published: when (ms)
        self.quotas: Table[int] = Table(16)  # those that an operator has set
        self.node_invites: Table[NodeInvite] = Table(16)  # by the hash of the secret
        self.tracker_owners: Table[TrackerOwner] = Table(16)  # by node id
        self.invited_users: Table[int] = Table(16)  # who came into a closed cluster: the revision of that
        self.requests = AnsweredRequests()

        # Derived from the tables; not in snapshots.
        self.owned_group_counts: dict[str, int] = {}  # by user
        self.groups_by_user: Index = {}  # groups in which the user is a member, or asks to join
        self.peers_by_user: Index = {}
        self._group_names: list[str] | None = None  # sorted; made when it is first needed
        self.swarms_by_peer: Index = {}  # swarm keys
        self.hidden_swarms_by_peer: Index = {}  # swarm keys in which the peer is hidden
        self.swarm_counts: dict[str, SwarmCount] = {}  # by swarm key
        self.manifest_uses: dict[str, dict[str, int]] = {}  # group: manifest id: versions with that manifest
        self.numbers_by_swarm: Index = {}  # swarm key: numbers of the earlier versions with that manifest
        self.version_counts: dict[str, int] = {}  # by group, and by author key
        self.removed_version_counts: dict[str, int] = {}  # by group
        self.next_act = 0  # the number of the next operator's act

    def quota(self, name: limits.Quota) -> int:
        value = self.quotas.get(name)
        return limits.quota_max(name) if value is None else value

    # --- groups ---------------------------------------------------------------------------------

    def put_group(self, name: str, group: Group) -> None:
        before = self.groups.get(name)
        if before is not None:
            _decrement(self.owned_group_counts, before.owner)
        elif self._group_names is not None:
            insort(self._group_names, name)
        _increment(self.owned_group_counts, group.owner)
        self.groups.put(name, group)

    def drop_group(self, name: str) -> None:
        """Remove the group with its members, files, swarms and log. Its revocations stay."""
        _decrement(self.owned_group_counts, self.groups.drop(name).owner)
        if self._group_names is not None:
            del self._group_names[bisect_left(self._group_names, name)]
        for file_name in list(self.files.rows(name)):
            self.drop_file(name, file_name)
        for user in (*self.members.rows(name), *self.join_requests.rows(name)):
            _discard(self.groups_by_user, user, name)
        for key in list(self.removed_files.rows(name)):
            self.drop_removed_file(name, key)
        self.keepers.drop_all(name)
        self.last_numbers.drop_all(name)
        self.members.drop_all(name)
        self.join_requests.drop_all(name)
        self.rejections.drop_all(name)
        self.group_links.drop_all(name)
        self.quarantines.drop_all(name)
        self.witnesses.drop_all(name)
        if name in self.offline_times:
            self.offline_times.drop(name)
        if name in self.group_logs:
            self.group_logs.drop(name)

    def group_names_after(self, name: str, count_max: int) -> list[str]:
        """Return the next groups after a name, in the order of their names."""
        if self._group_names is None:
            self._group_names = sorted(name for name, _ in self.groups.items())
        first = bisect_right(self._group_names, name)
        return self._group_names[first : first + count_max]

    def put_member(self, group: str, user: str, member: Member) -> None:
        self.groups_by_user.setdefault(user, {})[group] = None
        self.members.put(group, user, member)

    def drop_member(self, group: str, user: str) -> None:
        self.members.drop(group, user)
        _discard(self.groups_by_user, user, group)

    def put_join_request(self, group: str, user: str, request: JoinRequest) -> None:
        """Add a request to join. Members make none."""
        self.groups_by_user.setdefault(user, {})[group] = None
        self.join_requests.put(group, user, request)

    def drop_join_request(self, group: str, user: str) -> None:
        self.join_requests.drop(group, user)
        _discard(self.groups_by_user, user, group)

    # --- operators ------------------------------------------------------------------------------

    def put_operator_act(self, act: OperatorAct) -> None:
        """Add an act in place of the oldest, once there are `limits.OPERATOR_ACTS_MAX`."""
        self.operator_acts.put(str(act.number % limits.OPERATOR_ACTS_MAX), act)
        self.next_act = max(self.next_act, act.number + 1)

    def drop_invitations(self) -> int:
        """Remove all invitations and device links, which both lead to an account. Return how many."""
        links = len(self.device_links)
        for user in [user for user, _ in self.device_links.items()]:
            self.device_links.drop_all(user)
        return links + self.invitations.drop_where(lambda _key, _invitation: True)

    # --- files ----------------------------------------------------------------------------------

    def put_file(self, group: str, name: str, file: File) -> None:
        """Set the current version. To keep the version it replaces, call `put_version` first."""
        before = self.files.get(group, name)
        if before is not None:
            self._uncount_version(group, before)
        self._count_version(group, file)
        self.files.put(group, name, file)

    def put_version(self, group: str, name: str, version: File) -> None:
        """Add an earlier version to the file's history."""
        key, number = file_key(group, name), str(version.number)
        assert self.versions.get(key, number) is None
        self._count_version(group, version)
        self.numbers_by_swarm.setdefault(swarm_key(group, name, version.manifest_id), {})[number] = None
        self.versions.put(key, number, version)

    def drop_version(self, group: str, name: str, number: int) -> None:
        """Remove an earlier version, but not its swarm."""
        version = self.versions.drop(file_key(group, name), str(number))
        self._uncount_version(group, version)
        _discard(self.numbers_by_swarm, swarm_key(group, name, version.manifest_id), str(number))

    def put_old_version(self, group: str, name: str, manifest_id: str, version: OldVersion) -> None:
        assert self.old_versions.get(file_key(group, name), manifest_id) is None
        _increment(self.manifest_uses.setdefault(group, {}), manifest_id)
        self.old_versions.put(file_key(group, name), manifest_id, version)

    def drop_old_version(self, group: str, name: str, manifest_id: str) -> None:
        """Remove the version, but not its swarm."""
        self.old_versions.drop(file_key(group, name), manifest_id)
        self._drop_manifest_use(group, manifest_id)

    def drop_file(self, group: str, name: str) -> list[str]:
        """Remove the file with all its versions, swarms and claims. Return the manifest ids, sorted."""
        for key in self.claims_to(group, name):
            self.claims.drop(key, name)
        manifest_ids = self._manifest_ids(group, name)
        for manifest_id in manifest_ids:
            self.drop_swarm(swarm_key(group, name, manifest_id))
        for manifest_id in list(self.old_versions.rows(file_key(group, name))):
            self.drop_old_version(group, name, manifest_id)
        for version in self.history(group, name)[:-1]:
            self.drop_version(group, name, version.number)
        self._uncount_version(group, self.files.drop(group, name))
        return manifest_ids

    def move_file(self, group: str, name: str, new_name: str, history: list[File]) -> None:
        """Move a file with its swarms and claims to a free name, under which it has these versions."""
        for key, claim in self.claims_to(group, name).items():
            self.claims.put(key, new_name, claim)
        for version in history[:-1]:
            self.put_version(group, new_name, version)
        self.put_file(group, new_name, history[-1])
        for manifest_id, old in self.old_versions.rows(file_key(group, name)).items():
            self.put_old_version(group, new_name, manifest_id, old)
        for manifest_id in self._manifest_ids(group, name):
            for peer_id, holding in self.holdings.rows(swarm_key(group, name, manifest_id)).items():
                self.put_holding(swarm_key(group, new_name, manifest_id), peer_id, holding)
        self.drop_file(group, name)

    def claims_to(self, group: str, name: str) -> dict[str, Claim]:
        """Return the claims to a file, by the keys of their keepers."""
        keys = (keeper_key(group, peer_id) for peer_id in self.keepers.rows(group))
        return {key: claim for key in keys if (claim := self.claims.get(key, name)) is not None}

    def put_removed_file(self, group: str, key: str, file: RemovedFile) -> None:
        self.removed_files.put(group, key, file)
        self.removed_version_counts[group] = self.removed_version_counts.get(group, 0) + len(file.versions)

    def drop_removed_file(self, group: str, key: str) -> None:
        _decrement(self.removed_version_counts, group, len(self.removed_files.drop(group, key).versions))

    def keepers_of_removed(self, group: str, file: RemovedFile) -> list[str]:
        """Return the accepted keepers that hold a removed file, also those that are off."""
        keepers = self.keepers.rows(group)
        return [each for each in file.holders if each in keepers and keepers[each].is_accepted]

    def _manifest_ids(self, group: str, name: str) -> list[str]:
        listed = {version.manifest_id for version in self.history(group, name)}
        return sorted(listed.union(self.old_versions.rows(file_key(group, name))))

    def history(self, group: str, name: str) -> list[File]:
        """Return the listed versions by number, so the current one is the last. Empty if there is no such file."""
        file = self.files.get(group, name)
        if file is None:
            return []
        earlier = self.versions.rows(file_key(group, name)).values()
        return [*sorted(earlier, key=lambda version: version.number), file]

    def version(self, group: str, name: str, number: int) -> File | None:
        file = self.files.get(group, name)
        if file is None or file.number == number:
            return file
        return self.versions.get(file_key(group, name), str(number))

    def version_with(self, group: str, name: str, manifest_id: str) -> File | None:
        """Return the newest listed version that has this manifest."""
        file = self.files.get(group, name)
        if file is None or file.manifest_id == manifest_id:
            return file
        numbers = self.numbers_by_swarm.get(swarm_key(group, name, manifest_id))
        return None if numbers is None else self.version(group, name, max(map(int, numbers)))

    def piece_count(self, group: str, name: str, manifest_id: str) -> int | None:
        """Return the number of pieces of a version that can have a swarm; None when there is no such version."""
        version = self.version_with(group, name, manifest_id) or self.old_versions.get(
            file_key(group, name), manifest_id
        )
        return None if version is None else version.pieces

    def shares_manifest(self, group: str, manifest_id: str) -> bool:
        """Whether any version of any file in the group has this manifest."""
        return manifest_id in self.manifest_uses.get(group, ())

    def _count_version(self, group: str, version: File) -> None:
        _increment(self.manifest_uses.setdefault(group, {}), version.manifest_id)
        _increment(self.version_counts, group)
        _increment(self.version_counts, author_key(group, version.shared_by))

    def _uncount_version(self, group: str, version: File) -> None:
        self._drop_manifest_use(group, version.manifest_id)
        _decrement(self.version_counts, group)
        _decrement(self.version_counts, author_key(group, version.shared_by))

    def _drop_manifest_use(self, group: str, manifest_id: str) -> None:
        uses = self.manifest_uses[group]
        _decrement(uses, manifest_id)
        if not uses:
            del self.manifest_uses[group]

    # --- swarms ---------------------------------------------------------------------------------

    def put_holding(self, key: str, peer_id: str, holding: Holding) -> None:
        """Add the peer to the swarm `key`, or change what it has there."""
        before = self.holdings.get(key, peer_id)
        if (
            before is not None
            and before.complete == holding.complete
            and not (before.hidden or holding.hidden)
        ):
            self.holdings.put(key, peer_id, holding)  # more pieces: the usual case, without effect on counts
            return
        is_counted = self.quarantines.get(key[: key.index("/")], peer_id) is None
        if before is None:
            self.swarms_by_peer.setdefault(peer_id, {})[key] = None
        else:
            if before.hidden:
                _discard(self.hidden_swarms_by_peer, peer_id, key)
            elif is_counted:
                self._change_swarm_count(key, before, -1)
        if holding.hidden:
            self.hidden_swarms_by_peer.setdefault(peer_id, {})[key] = None
        elif is_counted:
            self._change_swarm_count(key, holding, 1)
        self.holdings.put(key, peer_id, holding)

    def drop_holding(self, key: str, peer_id: str) -> None:
        """Remove the peer from the swarm `key`. An old version whose swarm is then empty is removed too."""
        holding = self.holdings.drop(key, peer_id)
        _discard(self.swarms_by_peer, peer_id, key)
        group, name, manifest_id = split_swarm_key(key)
        if holding.hidden:
            _discard(self.hidden_swarms_by_peer, peer_id, key)
        elif self.quarantines.get(group, peer_id) is None:
            self._change_swarm_count(key, holding, -1)
        if not self.holdings.rows(key) and self.old_versions.get(file_key(group, name), manifest_id):
            self.drop_old_version(group, name, manifest_id)

    def drop_swarm(self, key: str) -> None:
        for peer_id, holding in self.holdings.rows(key).items():
            _discard(self.swarms_by_peer, peer_id, key)
            if holding.hidden:
                _discard(self.hidden_swarms_by_peer, peer_id, key)
        self.holdings.drop_all(key)
        self.swarm_counts.pop(key, None)

    def put_quarantine(self, group: str, peer_id: str, quarantine: Quarantine) -> None:
        assert self.quarantines.get(group, peer_id) is None
        self._change_swarm_counts_in_group(peer_id, group, -1)
        self.quarantines.put(group, peer_id, quarantine)

    def drop_quarantine(self, group: str, peer_id: str) -> None:
        self.quarantines.drop(group, peer_id)
        self._change_swarm_counts_in_group(peer_id, group, 1)

    def swarms_in_group(self, peer_id: str, group: str) -> list[str]:
        """Return the keys of the group's swarms that the peer is in, sorted."""
        prefix = group + "/"
        return sorted(key for key in self.swarms_by_peer.get(peer_id, ()) if key.startswith(prefix))

    def swarm_count(self, key: str) -> SwarmCount:
        return self.swarm_counts.get(key, NO_COUNT)

    def _change_swarm_counts_in_group(self, peer_id: str, group: str, change: int) -> None:
        for key in self.swarms_in_group(peer_id, group):
            holding = self.holdings.get(key, peer_id)
            assert holding is not None
            if not holding.hidden:
                self._change_swarm_count(key, holding, change)

    def _change_swarm_count(self, key: str, holding: Holding, change: int) -> None:
        count = self.swarm_counts.get(key)
        if count is None:
            count = self.swarm_counts[key] = SwarmCount()
        if holding.complete:
            count.seeders += change
        else:
            count.leechers += change
        assert count.seeders >= 0 <= count.leechers, "the count of a swarm's peers is negative"
        if count.seeders == 0 == count.leechers:
            del self.swarm_counts[key]

    # --- peers ----------------------------------------------------------------------------------

    def put_peer(self, peer_id: str, peer: Peer) -> None:
        before = self.peers.get(peer_id)
        if before is None:
            self.peers_by_user.setdefault(peer.user, {})[peer_id] = None
        else:
            assert before.user == peer.user, "a peer always belongs to the same user"
        self.peers.put(peer_id, peer)

    def peers_of(self, user: str) -> dict[str, Peer]:
        """Return the user's peers in the order of their ids."""
        ids = sorted(self.peers_by_user.get(user, ()))
        return {peer_id: peer for peer_id in ids if (peer := self.peers.get(peer_id)) is not None}

    def drop_peer(self, peer_id: str) -> None:
        """Forget a peer that is in no swarm and has no lease."""
        assert peer_id not in self.swarms_by_peer and peer_id not in self.leases
        _discard(self.peers_by_user, self.peers.drop(peer_id).user, peer_id)
        if peer_id in self.heard_epochs:
            self.heard_epochs.drop(peer_id)

    # --- the end --------------------------------------------------------------------------------

    def free(self, rows_max: int) -> Iterator[None]:
        """Free the memory of a state that is no longer used, at most `rows_max` rows for each step.

        Freeing a million rows at once would hold the interpreter for a quarter of a second.
        """
        for name in TABLES:
            table: Table[Any] | NestedTable[Any] = getattr(self, name)
            while table.free_rows(rows_max):
                yield
        while self.requests.free_rows(rows_max):
            yield
        derived: tuple[dict[str, Any], ...] = (
            self.owned_group_counts,
            self.groups_by_user,
            self.peers_by_user,
            self.swarms_by_peer,
            self.swarm_counts,
            self.hidden_swarms_by_peer,
            self.manifest_uses,
            self.numbers_by_swarm,
            self.version_counts,
            self.removed_version_counts,
        )
        for index in derived:
            while index:
                for _ in range(min(rows_max, len(index))):
                    index.popitem()
                yield


# Attribute of `State`: type of its rows. Snapshots are written and loaded in this order. Quarantines come
# before holdings, because `put_holding` counts only peers that are not in quarantine.
TABLES: Final[dict[str, type[object]]] = {
    "users": User,
    "invitations": Invitation,
    "revoked_sessions": RevokedSession,
    "device_links": DeviceLink,
    "session_floors": int,
    "groups": Group,
    "members": Member,
    "join_requests": JoinRequest,
    "rejections": Rejection,
    "group_links": GroupLink,
    "group_logs": GroupLog,
    "files": File,
    "versions": File,
    "last_numbers": int,
    "old_versions": OldVersion,
    "quarantines": Quarantine,
    "witnesses": Witnesses,
    "peers": Peer,
    "leases": int,
    "holdings": Holding,
    "keepers": Keeper,
    "claims": Claim,
    "removed_files": RemovedFile,
    "revocations": Revocation,
    "offline_times": OfflineTime,
    "heard_epochs": int,
    "signing_keys": SigningKey,
    "operators": Operator,
    "operator_acts": OperatorAct,
    "acts_done": bool,
    "new_cas": int,
    "quotas": int,
    "node_invites": NodeInvite,
    "tracker_owners": TrackerOwner,
    "invited_users": int,
}


def _increment(counts: dict[str, int], key: str) -> None:
    counts[key] = counts.get(key, 0) + 1


def _decrement(counts: dict[str, int], key: str, count: int = 1) -> None:
    """Remove the key at zero."""
    remaining = counts[key] - count
    if remaining:
        counts[key] = remaining
    else:
        del counts[key]


def _discard(index: Index, key: str, member: str) -> None:
    members = index[key]
    del members[member]
    if not members:
        del index[key]
