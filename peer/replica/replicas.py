"""All replicas on this device, at most one per group, and the commands that change them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Container
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from cluster.api import types as t
from peer.errors import path_as_utf8, translated_errors
from peer.home.records import GroupKey
from peer.home.state_db import StateDatabase
from peer.paths import METADATA_FOLDER
from peer.replica import directory
from peer.replica.inventory import ReplicaConfig
from peer.replica.objects import StoredShare
from peer.replica.replica import Replica
from peer.sharing.offers import Offers
from peer.sharing.publish import publish_manifest
from peer.storage.store import Store
from peer.storage.unsafe_paths import reject_group_folder, reject_homes
from peer.supervision.supervisor import Supervisor
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from trimaran.errors import ConflictError, IntegrityError, NotFoundError
from trimaran.hints import command_line
from trimaran.reports import LocalReplica
from trimaran.tasks import cancel_and_wait

log = logging.getLogger("trimaran.peer.replica")

_SETTING_PREFIX: Final = "replicas/"  # The user's name follows.


def _load_configs(database: StateDatabase, user: str) -> list[ReplicaConfig]:
    body = database.setting(_SETTING_PREFIX + user)
    return msgspec.msgpack.decode(body, type=list[ReplicaConfig]) if body is not None else []


def saved_replica_reports(database: StateDatabase, user: str) -> list[LocalReplica]:
    """Return the status of the replicas of a daemon whose engine is not running. Blocks."""
    return [
        LocalReplica(
            group=config.group.name,
            folder=config.folder,
            quota_bytes=config.quota_bytes,
            reason="the daemon is not running",
        )
        for config in _load_configs(database, user)
        if not config.is_removed
    ]


@dataclass(eq=False)
class Replicas:
    """Manages the replicas on this device.

    The replicas serve content after `load`, and reconcile between `start` and `stop`. Commands raise
    `TrimaranError` and `OSError`. Use only from the event loop.
    """

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _tasks: Supervisor
    _new_replica: Callable[[ReplicaConfig], Replica]

    def __post_init__(self) -> None:
        # All replicas, including removed ones, which still serve their files.
        self._all: dict[GroupKey, Replica] = {}
        self._loops: dict[str, list[asyncio.Task[None]]] = {}  # The services of each replica, by group name.
        self._offers.is_replicated = self._is_replicated
        self._agent.views.subscribe(self._view_changed)

    @property
    def by_group(self) -> dict[str, Replica]:
        """The replicas that the user has not removed, by group name."""
        return {group.name: replica for group, replica in self._all.items() if not replica.config.is_removed}

    async def load(self) -> None:
        """Open the directories that are mounted. This must precede the first announcement."""
        for config in await asyncio.to_thread(_load_configs, self._store.database, self._agent.records_owner):
            replica = self._all[config.group] = self._new_replica(config)
            try:
                await replica.check_folder()
            except OSError as error:  # The first round tries again, and reports the error.
                log.warning("cannot open the replica in %s: %s", config.folder, error.strerror)

    def start(self) -> None:
        """Start the reconciliation loop of each replica that has none yet. This may be called repeatedly."""
        for group, replica in self._all.items():
            if group.name not in self._loops:
                # The saved offers are wrong if the directory has changed or disappeared since the daemon last ran.
                self._tasks.start(replica.inventory.announce(self._agent.views.get(group).tracked))
        for name, replica in self.by_group.items():
            if name not in self._loops:
                self._agent.join_group(name)
                services = {
                    "replication": replica.run,
                    "check": replica.scrubber.run_checks,
                    "scrub": replica.scrubber.run_scrubs,
                }
                self._loops[name] = [
                    self._tasks.supervise(f"the {work} of {name}", service, scope=replica.config.folder)
                    for work, service in services.items()
                ]

    async def stop(self) -> None:
        await cancel_and_wait(*(task for tasks in self._loops.values() for task in tasks))

    def contains(self, path: Path) -> bool:
        """Whether a resolved path is in the directory of a replica."""
        return any(path.is_relative_to(replica.config.folder) for replica in self.by_group.values())

    def needed_manifests(self) -> set[str]:
        """Return the ids of the manifests that must stay in the home, from where they are served."""
        shares = [share for replica in self._all.values() for share in replica.inventory.shares.values()]
        return {version.manifest_id for share in shares for version in share.record.versions}

    def _is_replicated(self, group: GroupKey, share_id: int, manifest_id: str) -> bool:
        """Return whether a replica that has not been removed stores every file of a version."""
        replica = self._all.get(group)
        if replica is None or replica.config.is_removed:
            return False
        share = replica.inventory.shares.get(share_id)
        versions = share.record.versions if share is not None else ()
        return any(version.is_whole and version.manifest_id == manifest_id for version in versions)

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        if (replica := self._all.get(view.key)) is None:
            return
        if share_ids is None:
            replica.request_full_round()
        for share_id in share_ids or ():
            replica.share_changed(view, share_id)

    def folder_of(self, group: GroupKey) -> Path | None:
        """Return the directory of a group's current or removed replica."""
        return self._all[group].inventory.folder if group in self._all else None

    async def check_folder(self, group: GroupKey, folder: Path, replica_peer_ids: Container[str]) -> None:
        """Raise TrimaranError unless `folder` can become this device's replica of a group.

        The directory of another home is adopted only if its peer is not among `replica_peer_ids`, the group's
        replicas. Otherwise the trackers would count one directory twice.
        """
        reject_group_folder(group.name, folder)
        await asyncio.to_thread(reject_homes, self._store.home.folder, folder / METADATA_FOLDER)
        path_as_utf8(folder)
        for replica in self._all.values():
            other = replica.inventory.folder
            if other != folder and (folder.is_relative_to(other) or other.is_relative_to(folder)):
                raise unusable_folder(folder, f"overlaps the replica folder {other}")
        owner = await asyncio.to_thread(directory.read_owner, folder)
        if owner is None:
            if not await asyncio.to_thread(directory.is_empty, folder):
                raise unusable_folder(folder, "is not empty, and a replica needs its own folder")
        elif owner.group_key != str(group):
            raise unusable_folder(folder, "contains the files of another group")
        elif owner.peer_id != self._agent.peer_id and owner.peer_id in replica_peer_ids:
            removal = command_line("replica remove", group.name, owner.peer_id)
            raise ConflictError(
                f"{folder} is the replica folder of another home. Nothing was changed.",
                code="folder-in-use",
                hint=f"If that home is lost, run `{removal}`, and then repeat the command.",
            )
        previous = self.folder_of(group)
        if previous is None or previous == folder:
            return
        if await asyncio.to_thread(directory.read_owner, previous) is not None:
            raise ConflictError(
                f"The replica of {group.name} is in {previous}. Nothing was changed.",
                code="replica-elsewhere",
                hint=f"Move that folder to {folder}, or delete it. Then repeat the command.",
            )

    async def add(self, group: GroupKey, folder: Path, quota_bytes: int) -> LocalReplica:
        """Start a replica that the trackers already know, in a directory that `check_folder` has accepted."""
        previous = self._all.get(group)
        await cancel_and_wait(*self._loops.pop(group.name, ()))
        if (namesake := self.by_group.get(group.name)) is not None and namesake is not previous:
            namesake.config.is_removed = True  # It belongs to a deleted group of this name.
        await asyncio.to_thread(directory.take_ownership, folder, group, self._agent.peer_id)
        if previous is not None and previous.inventory.folder != folder:
            await asyncio.to_thread(self._store.index.move_trash, previous.config.folder, folder.as_posix())
        replica = self._new_replica(
            ReplicaConfig(group=group, folder=folder.as_posix(), quota_bytes=quota_bytes)
        )
        await replica.inventory.open()
        self._all[group] = replica
        await self._save()
        await replica.inventory.announce(
            {*replica.inventory.shares, *(previous.inventory.shares if previous else ())}
        )
        self._agent.join_group(group.name)
        await self._offers.flush()  # The trackers must know that this peer is online.
        await replica.run_round()
        self.start()
        return await replica.report()

    async def remove(self, group: str) -> None:
        """Stop a replica. Its files stay on disk, and are served so that other replicas can take over."""
        replica = self.by_group[group]
        await cancel_and_wait(*self._loops.pop(group, ()))
        replica.config.is_removed = True
        await self._save()
        await replica.inventory.announce(replica.inventory.shares)

    async def _save(self) -> None:
        """Save the configurations of all replicas in the home, including those of removed replicas."""
        body = msgspec.msgpack.encode([replica.config for replica in self._all.values()])
        name = _SETTING_PREFIX + self._agent.records_owner
        await asyncio.to_thread(self._store.database.put_setting, name, body)

    async def reports(self) -> list[LocalReplica]:
        return [await replica.report() for _, replica in sorted(self.by_group.items())]

    def _shares_named(self, group: str, name: str) -> list[StoredShare]:
        """Return the shares with a name. Deleted and orphaned shares may have the name of a current one."""
        if (replica := self.by_group.get(group)) is None:
            return []
        return [share for share in replica.inventory.shares.values() if share.record.name == name]

    async def verify(self, group: str, name: str) -> bool:
        """Scrub a share now, and return whether a replica has it. Raises IntegrityError if it is damaged."""
        shares = self._shares_named(group, name)
        for share in shares:
            if not await self.by_group[group].scrubber.scrub(share, is_throttled=False):
                raise IntegrityError(
                    f"The replica's copy of {group}/{name} is corrupt, in its current or an earlier version.",
                    code="integrity",
                    hint="It is repaired from other peers automatically. "
                    f"To see the progress: {command_line('replica list')}",
                )
        return bool(shares)

    def _find_orphan(self, group: str, name: str) -> StoredShare:
        """Return a share with this name that has orphaned versions.

        Raises `NotFoundError` if there is none.
        """
        for share in self._shares_named(group, name):
            if share.record.orphaned_versions():
                return share
        raise NotFoundError(
            f"This device has no orphaned versions of {group}/{name}.",
            code="not-found",
            hint=f"To list its replicas: {command_line('replica list')}",
        )

    async def publish_orphans(self, group: str, name: str) -> t.FileView:
        """Publish the complete orphaned versions of a share again, oldest first, and return the last one.

        Incomplete and withdrawn versions are skipped, and so are those with a blocked file. Raises `ConflictError` if the share is listed as deleted or another
        share has its name, and `IntegrityError` if no version is complete.
        """
        share, label = self._find_orphan(group, name), f"{group}/{name}"
        replica = self.by_group[group]
        inventory, published = replica.inventory, None
        async with replica.lock:
            with translated_errors():
                head = await self._agent.views.refresh(inventory.group, name)
            if head is not None and head.share_id != share.id:
                raise ConflictError(
                    f"Another share has the name {label} now. Nothing was restored.",
                    code="conflict",
                    hint=f"Rename that share first: {command_line('mv', label, 'NEW-NAME')}",
                )
            if head is None and not share.record.is_orphaned:
                raise ConflictError(
                    f"The trackers list {label} as deleted. Nothing was restored.",
                    code="conflict",
                    hint=f"First restore the versions that they know: {command_line('restore', label)}",
                )
            withdrawn = await self._offers.withdrawals.current(inventory.group, share.id)
            removed_ids = {withdrawal.version_id for withdrawal in withdrawn.withdrawals}
            for version in share.record.orphaned_versions():
                manifest = await asyncio.to_thread(inventory.objects.manifest, share, version.manifest_id)
                if manifest is None or not version.is_whole or version.version_id in removed_ids:
                    continue
                if await asyncio.to_thread(withdrawn.blocked_hashes, manifest):
                    continue
                published = head = await publish_manifest(
                    self._agent,
                    self._store,
                    self._offers,
                    inventory.group,
                    name,
                    manifest,
                    parent_id=head.version_id if head else 0,
                    message=f"restored from a replica; it was version {version.number}",
                )
                if head.share_id != share.id:
                    share = await inventory.reassign(share, head.share_id)
        if published is None:
            raise IntegrityError(
                f"This replica has only parts of the orphaned versions of {label}. Nothing was restored.",
                code="integrity",
                hint=f"Save what is left with `{command_line('replica export', inventory.folder, name)}`, "
                f"then run: {command_line('rm', label, purge=True, orphaned=True)}",
            )
        await replica.run_round(is_full=True)
        await self._offers.flush()
        return published

    async def purge_orphans(self, group: str, name: str) -> None:
        """Delete an orphaned share, or have the orphaned versions of a share treated as withdrawn."""
        share = self._find_orphan(group, name)
        replica = self.by_group[group]
        async with replica.lock:
            if share.record.is_orphaned:
                await replica.inventory.delete(share)
                return
            for version in share.record.orphaned_versions():
                version.is_purged = True
            await replica.inventory.on_disk(share.save)
        replica.request_full_round()


def unusable_folder(folder: Path, why: str) -> ConflictError:
    return ConflictError(
        f"{folder} {why}. Nothing was changed.", code="folder-in-use", hint="Choose a new folder."
    )
