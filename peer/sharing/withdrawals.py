"""Keeps this device's copy of each share's withdrawals current, and has those repeated that the trackers have lost.

The copy is saved in the home, so that it also applies during an outage and survives a restore of the trackers. `Store`
has it as `WithdrawnContent`.

Whatever is about to publish calls `current` after it has read the head, and sends that head's `withdrawn_revision`
with the version. The trackers then reject the version if a withdrawal has come in between.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import batched
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.client.errors import ApiProblem, TrackerError
from peer.errors import is_outage, is_rejection, translated_errors
from peer.home.records import GroupKey
from peer.home.saved_setting import SavedSetting
from peer.storage.rows import Row
from peer.storage.store import Store
from peer.storage.withdrawn import WithdrawnContent
from peer.supervision.supervisor import Supervisor
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from peer.tracker.retries import retry_seconds
from state_machine.commands import ReadmitContent
from state_machine.limits import DIGESTS_PER_WITHDRAWAL_MAX
from state_machine.schema.withdrawals import split_digests
from trimaran.tasks import KeyedLocks

log = logging.getLogger("trimaran.peer.sharing")

SETTING: Final = "withdrawals"

# Receives the group, the share id, and the revision of the latest withdrawal that was known before.
type Listener = Callable[[GroupKey, int, int], Awaitable[None]]


class SavedWithdrawals(Struct, frozen=True):
    """The withdrawals of one share, as the trackers listed them in `era` while `head` was its head."""

    group: GroupKey
    era: int
    head: t.FileView
    proofs: list[t.WithdrawalProof]
    unconfirmed: list[t.WithdrawalProof]  # The trackers have lost these, and have not repeated them yet.

    def is_current(self, era: int, head: t.FileView) -> bool:
        before = self.head
        # After a restore, a withdrawn version can be the head again. It is removed once it has a successor.
        has_new_successor = head.version_id != before.version_id and any(
            proof.withdrawal.version_id == before.version_id for proof in self.proofs
        )
        is_same = (self.era, before.name, before.withdrawn_revision) == (
            era,
            head.name,
            head.withdrawn_revision,
        )
        return is_same and not has_new_successor


@dataclass(eq=False)
class Withdrawals:
    """Use only from the event loop. The `listeners` run after each change, and before it counts as loaded."""

    _agent: TrackerAgent
    _store: Store
    _tasks: Supervisor

    def __post_init__(self) -> None:
        self.listeners: list[Listener] = []
        self._views = self._agent.views
        self._lock = KeyedLocks()
        self._saved: dict[tuple[GroupKey, int], SavedWithdrawals] = {}
        self._loading: set[tuple[GroupKey, int]] = set()  # The shares that have a background task.
        self._setting = SavedSetting(
            self._store.database, SETTING, lambda: msgspec.msgpack.encode(list(self._saved.values()))
        )
        self._views.subscribe(self._view_changed)

    async def start(self) -> None:
        """Apply the saved withdrawals. Call this before anything is served."""
        for saved in await asyncio.to_thread(self._setting.load, list[SavedWithdrawals]) or ():
            await self._install(saved)
            self._saved[saved.group, saved.head.share_id] = saved
        self._tasks.supervise("the saving of withdrawals", self._setting.run_autosave)

    # --- for publishing -------------------------------------------------------------------------

    async def current(self, group: GroupKey, share_id: int) -> WithdrawnContent:
        """Return a share's withdrawn content, at least as new as the group view. Raises `TrimaranError`."""
        with translated_errors():
            await self._load(group, share_id)
        return self._store.withdrawn_from(group, share_id)

    async def readmit(self, group: GroupKey, share_id: int, files: Mapping[str, Row]) -> None:
        """Let the content of these files be published and served in a share again. Raises `TrimaranError`.

        This changes the head's `withdrawn_revision`, unless none of the content is withdrawn.
        """
        digests = set[bytes]().union(*(await self._digests_by_path(group, share_id, files)).values())
        if not digests or (head := self._views.get(group).shares.get(share_id)) is None:
            return
        with translated_errors():
            for batch in batched(sorted(digests), DIGESTS_PER_WITHDRAWAL_MAX):
                await self._agent.client.send(ReadmitContent(group.name, head.name, b"".join(batch)))
        await self.refresh(group, head)

    async def refresh(self, group: GroupKey, head: t.FileView) -> None:
        """Apply a change that this device has just made to a share's withdrawals. Raises `TrimaranError`."""
        with translated_errors():
            await self._views.refresh(group, head.name)
            await self._load(group, head.share_id)

    async def _digests_by_path(
        self, group: GroupKey, share_id: int, files: Mapping[str, Row]
    ) -> dict[str, set[bytes]]:
        withdrawn = await self.current(group, share_id)

        def find() -> dict[str, set[bytes]]:
            return {
                path: digests
                for path, row in files.items()
                if row.is_file and (digests := withdrawn.digests(row.content, row.signature.size_bytes))
            }

        return await asyncio.to_thread(find) if withdrawn.withdrawals else {}

    # --- loading --------------------------------------------------------------------------------

    async def wait(self, group: GroupKey, share_ids: Iterable[int] | None = None) -> None:
        """Wait until the withdrawals of these shares, or of all tracked ones, are loaded, or no tracker responds."""
        view = self._views.get(group)
        for share_id in list(view.tracked if share_ids is None else share_ids):
            failures = 0
            while self._is_stale(view, share_id) and not self._agent.is_outage_confirmed:
                try:
                    await self._agent.fail_fast(self._load(group, share_id))
                except TrackerError as error:
                    if is_outage(error):
                        return
                    if is_rejection(error):
                        break
                    failures += 1
                    await asyncio.sleep(retry_seconds(failures))

    def has_loaded(self, group: GroupKey, head: t.FileView) -> bool:
        """Whether `Store` has all withdrawals that precede a head."""
        saved = self._saved.get((group, head.share_id))
        return head.withdrawn_revision <= (saved.head.withdrawn_revision if saved else 0)

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        for share_id in view.shares if share_ids is None else share_ids:
            if share_id not in view.tracked and (view.key, share_id) not in self._saved:
                continue
            if (
                view.is_loaded
                and (view.key, share_id) not in self._loading
                and self._is_stale(view, share_id)
            ):
                self._loading.add((view.key, share_id))
                self._tasks.start(self._keep_loading(view, share_id))

    async def _keep_loading(self, view: GroupView, share_id: int) -> None:
        try:
            for failures in itertools.count(1):
                try:
                    return await self._load(view.key, share_id)
                except TrackerError as error:
                    log.debug("withdrawals in group %s could not be listed: %s", view.key.name, error.message)
                await asyncio.sleep(retry_seconds(failures))
        finally:
            self._loading.discard((view.key, share_id))

    def _known(self, view: GroupView, head: t.FileView) -> list[SavedWithdrawals]:
        """Return what is saved of a share, or else of the lost shares in whose place a device may have created it."""
        if (saved := self._saved.get((view.key, head.share_id))) is not None:
            return [saved]
        return [
            saved
            for (group, share_id), saved in self._saved.items()
            if (group, saved.head.name) == (view.key, head.name)
            if saved.era != view.era and share_id not in view.shares
        ]

    def _is_stale(self, view: GroupView, share_id: int) -> bool:
        if (head := view.shares.get(share_id)) is None:
            return False
        if (saved := self._saved.get((view.key, share_id))) is not None:
            return not saved.is_current(view.era, head)
        return bool(head.withdrawn_revision or self._known(view, head))

    async def _load(self, group: GroupKey, share_id: int) -> None:
        """Exchange a share's withdrawals with the trackers until they match the view. Raises `TrackerError`."""
        view = self._views.get(group)
        if not self._is_stale(view, share_id):
            return
        async with self._lock((group, share_id)):
            while self._is_stale(view, share_id):
                head, era = view.shares[share_id], view.era
                known = [
                    proof
                    for saved in self._known(view, head)
                    for proof in (*saved.proofs, *saved.unconfirmed)
                ]
                proofs = await self._exchange(head, known, is_restored=self._may_list_withdrawn(view, head))
                saved = SavedWithdrawals(group, era, head, proofs, _missing_from(proofs, known))
                await self._install(saved)
                known_revision = max((proof.withdrawal.revision for proof in known), default=0)
                for listener in self.listeners:
                    await listener(group, share_id, known_revision)
                self._saved[group, share_id] = saved
                self._setting.mark_changed()
                await self._setting.save()

    def _may_list_withdrawn(self, view: GroupView, head: t.FileView) -> bool:
        """Whether the trackers may list a withdrawn version, although they have the record of its withdrawal."""
        return any(
            saved.era != view.era or proof.withdrawal.version_id == saved.head.version_id
            for saved in self._known(view, head)
            for proof in saved.proofs
        )

    async def _exchange(
        self, head: t.FileView, known: list[t.WithdrawalProof], *, is_restored: bool
    ) -> list[t.WithdrawalProof]:
        """List a share's withdrawals, after presenting what the trackers have lost of the `known` ones."""
        client, listing = self._agent.client, t.ListWithdrawals(head.group, head.name, head.share_id)
        try:
            proofs = (await client.send(listing)).withdrawals
        except ApiProblem as error:
            if error.code != "unsupported":
                raise
            return []  # The cluster still runs release 1.2, and records no content.
        lost = _missing_from(proofs, known)
        if is_restored and proofs:
            versions = (await client.list_versions(head.group, head.name, file_id=head.share_id)).versions
            earlier = {version.version_id for version in versions[:-1]}
            lost += [proof for proof in proofs if proof.withdrawal.version_id in earlier]
        for proof in lost:
            log.info("asking the trackers to repeat a lost withdrawal from %s/%s", head.group, head.name)
            await client.send(t.ProveWithdrawal(head.group, head.name, proof))
        return (await client.send(listing)).withdrawals if lost else proofs

    async def _install(self, saved: SavedWithdrawals) -> None:
        withdrawals = [proof.withdrawal for proof in saved.proofs]
        content = await asyncio.to_thread(WithdrawnContent, saved.group, withdrawals)
        self._store.withdrawn[saved.group, saved.head.share_id] = content


def _missing_from(listed: list[t.WithdrawalProof], known: list[t.WithdrawalProof]) -> list[t.WithdrawalProof]:
    """Return the known proofs whose withdrawal is not listed, or is listed without some of its readmissions."""
    readmitted = {
        proof.withdrawal.revision: set(split_digests(proof.withdrawal.readmitted)) for proof in listed
    }
    return [
        proof
        for proof in known
        if proof.withdrawal.revision not in readmitted
        or not readmitted[proof.withdrawal.revision].issuperset(split_digests(proof.withdrawal.readmitted))
    ]
