"""The group watch: learns from the trackers what changes in the groups of this peer.

The tracker agent (`agent.py`) runs it. It lists the state of the groups once, and then follows the trackers' event
stream. With the events it updates the revocations, signing keys, quarantines and the tracker cache, and informs the
rest of the peer (`TrackerEvents`). `_HANDLERS`, at the end of this module, has the method for each type of event;
`state_machine/events.py` describes the types.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import aclosing, suppress
from typing import Any, Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.api.network.backoff import backoff_seconds
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import ApiProblem, HistoryGone, TrackerError
from cluster.client.watch_stream import Heartbeat
from peer.errors import is_outage
from peer.swarm.authorization import Authorizer
from peer.tracker.announcer import Announcer
from peer.tracker.cache import TrackerCache
from peer.tracker.credentials import NOT_A_MEMBER, Credentials
from peer.tracker.events import TrackerEvents
from peer.tracker.file_listing import FileListing
from peer.tracker.saved_rights import SavedRights
from peer.tracker.swarm_listeners import SwarmListeners
from peer.tracker.trackers import Trackers

log = logging.getLogger("trimaran.peer.trackers")

RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 10.0
# Between two lists of the groups' state; the event stream brings the changes.
LISTED_SECONDS: Final = 86_400.0
# Between requests for signing keys. An attacker could cause many by showing tokens with invented keys.
KEYS_SECONDS_MIN: Final = 1.0
CONFIRM_SECONDS_MIN: Final = 0.25
# Each confirmation is a write by every peer. Of a member who signs out more often, the rest are confirmed together.
CONFIRMED_PER_USER_MAX: Final = 8
CONFIRMED_SECONDS: Final = 60.0
FILE_LISTINGS_MAX: Final = 4  # groups whose files are listed at the same time
SWARMS_LISTED_MAX: Final = 8  # swarms of each group whose peers are listed for the cache
SWARM_LISTED_SECONDS: Final = 0.05  # between these requests


class GroupEvent(Struct, frozen=True):
    """An event below `/groups/GROUP`."""

    group: str
    path: list[str]  # below the group: ["files", NAME, "swarm", PEER_ID]
    value: Mapping[str, Any]
    revision: int

    @property
    def file_name(self) -> str:
        return self.path[1]

    @property
    def subject(self) -> str:
        """The user or the peer that the event is about."""
        return self.path[-1]

    @property
    def epoch(self) -> int:
        """The group's epoch after the event. Tokens with a lower epoch are void."""
        return int(self.value.get("epoch", self.revision))


class GroupWatch:
    """`on_answer` is called whenever a tracker has sent something. For the event loop only."""

    def __init__(
        self,
        client: Trackers,
        user: str,
        peer_id: str,
        *,
        authorizer: Authorizer,
        rights: SavedRights,
        cache: TrackerCache,
        swarm_listeners: SwarmListeners,
        credentials: Credentials,
        announcer: Announcer,
        events: TrackerEvents,
        on_answer: Callable[[], None],
        run_in_background: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._client = client
        self._user = user
        self._peer_id = peer_id
        self._authorizer = authorizer
        self._rights = rights
        self._cache = cache
        self._swarm_listeners = swarm_listeners
        self._credentials = credentials
        self._announcer = announcer
        self._events = events
        self._on_answer = on_answer
        self._run_in_background = run_in_background
        self.groups: set[str] = set()
        self._lost_groups: set[str] = set()  # also watched, because this user may become a member again
        self._groups_changed = asyncio.Event()
        self._files_listed_at: dict[str, int] = {}  # by group: the list's revision, from which events go on
        self._listings: dict[str, FileListing] = {}  # by group, until its files are listed
        self._listing_slots = asyncio.Semaphore(FILE_LISTINGS_MAX)
        self._followed_revision: int | None = None  # up to which the events were handled
        self._peers_listed_at: dict[str, float] = {}  # by group: when, for the cache
        self._keys_wanted = asyncio.Event()
        self._heard_epoch = 0  # of the latest removal that waits to be confirmed
        self._is_confirming = False
        self._sign_outs: Counter[tuple[str, str]] = Counter()  # by group and user, within `CONFIRMED_SECONDS`
        self._postponed_epoch = 0
        authorizer.on_unknown_key = self._keys_wanted.set

    def join_group(self, group: str) -> None:
        if group not in self.groups:
            self.groups.add(group)
            self._authorizer.hold(group)
            self._groups_changed.set()

    def leave_group(self, group: str) -> None:
        self.groups.discard(group)
        self._authorizer.release(group)
        self._lost_groups.add(group)
        self._forget_files([group])
        self._peers_listed_at.pop(group, None)
        self._swarm_listeners.outdate(group)
        self._groups_changed.set()

    # --- listing and following ------------------------------------------------------------------

    async def keep_watching(self) -> None:
        """Watch the groups until the session ends. No other error ends the watch."""
        failures = 0
        try:
            while True:
                groups = sorted(self.groups | self._lost_groups)
                self._groups_changed.clear()
                try:
                    continued = frozenset({*self._files_listed_at, *self._listings})
                    revision = await self._list_rights(groups)
                    failures = 0
                    self._events.join_requests_changed()  # the stream will not repeat earlier ones
                    await self._follow_until_groups_change(groups, revision, continued)
                    continue
                except HistoryGone:
                    self._start_over()
                    continue
                except TrackerError as error:
                    has_ended = self._credentials.ended_session(error)
                    # A tracker that is only busy will list the rights soon.
                    if has_ended or is_outage(error):
                        self._authorizer.release_all()
                    if has_ended:
                        return
                except Exception:
                    log.exception("the group watch failed unexpectedly, and starts over")
                    self._start_over()  # resuming the stream would deliver the same event again
                failures += 1
                await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, _random))
        finally:
            await cancel_and_wait(*(listing.task for listing in self._listings.values()))

    def _start_over(self) -> None:
        """Give up the position in the event stream. Everything that the missed events changed is listed again."""
        self._credentials.renew_all_tokens()
        self._forget_files([*self._files_listed_at, *self._listings])
        self._followed_revision = None

    async def _list_rights(self, groups: list[str]) -> int:
        """List revocations, signing keys and quarantines, and start listing the files that may have changed unseen.

        Return the revision from which on events are needed.
        """
        seen_revision = max([self._followed_revision or 0, *self._files_listed_at.values()])
        groups, revisions = await self._list_revocations(groups)
        keys = await self._client.list_signing_keys()
        self._on_answer()
        self._rights.set_keys(keys.keys)
        for group in groups:
            quarantine = await self._client.list_quarantine(group)
            self._rights.set_quarantined(group, frozenset(peer.peer_id for peer in quarantine.peers))
        revision = min([keys.revision, *revisions])
        # The revision goes back when the trackers were restored from a backup.
        if self._followed_revision is None or revision < seen_revision:
            self._forget_files([*self._files_listed_at, *self._listings])
            self._followed_revision = revision
        for group in groups:
            if group in self._files_listed_at:
                self._serve(group)
            elif group in self.groups and group not in self._listings:
                self._listings[group] = FileListing(asyncio.create_task(self._list_files(group)))
        self._events.rights_changed()
        return revision

    async def _list_revocations(self, groups: list[str]) -> tuple[list[str], list[int]]:
        """Apply each group's revocations as soon as they arrive. A failure is raised only after all groups were tried.

        Return the groups in which this user is a member, and the revisions of all responses.
        """
        memberships, revisions = [], []
        failure: Exception | None = None
        for group in groups:
            try:
                listed = await self._client.list_revocations(group)
                self._apply_revocations(group, listed)
                memberships.append(group)
                revisions.append(listed.revision)
            except Exception as error:
                if isinstance(error, ApiProblem) and error.code == "denied":
                    revisions.append(error.problem.revision)  # the user may be accepted right after it
                    if group in self.groups:
                        self._events.group_lost(group, NOT_A_MEMBER)
                else:
                    failure = error
        if failure is not None:
            raise failure
        return memberships, revisions

    def _apply_revocations(self, group: str, listed: t.RevocationsAnswer) -> None:
        self._rights.set_revocations(group, listed.revocations)
        self._on_answer()
        self._events.rights_changed()
        if group in self._lost_groups:
            self._lost_groups.discard(group)
            self.groups.add(group)
            self._events.group_regained(group)
        self._events.guest_links_allowed(group, listed.settings.public_links)
        if epochs := [revocation.epoch for revocation in listed.revocations if revocation.user]:
            self._run_in_background(self._confirm(max(epochs)))

    async def _list_files(self, group: str) -> None:
        """List a group's files, and retry until that succeeds."""
        listing = self._listings[group]
        for failures in itertools.count(1):
            try:
                async with self._listing_slots:
                    listing.changes.clear()  # the response will be newer
                    listing.response = await self._client.list_files(group)
                self._finish_listing(group)
                return
            except TrackerError as error:
                log.info("the files of group %s could not be listed: %s", group, error.message)
                if is_outage(error):
                    self._authorizer.release(group)
            except Exception:
                log.exception("listing the files of group %s failed unexpectedly", group)
            await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, _random))

    def _finish_listing(self, group: str) -> None:
        """Pass the list on, if it is complete. From then on the group's file events are handled directly."""
        listing = self._listings[group]
        files = listing.result(self._followed_revision or 0)
        if files is None:
            return
        self._cache.file_revisions.pop(group, None)  # it is too high after a restore of the trackers
        self._cache.set_files(group, files.files)
        self._events.files_listed(group, files)
        del self._listings[group]
        self._files_listed_at[group] = files.revision
        self._swarm_listeners.outdate(group)
        if listing.changes:
            self._events.swarms_changed(group)  # their peers were announced before the files were known
        self._serve(group)

    def _forget_files(self, groups: Iterable[str]) -> None:
        for group in groups:
            self._files_listed_at.pop(group, None)
            if (listing := self._listings.pop(group, None)) is not None:
                listing.task.cancel()

    def _serve(self, group: str) -> None:
        """Let the group's waiting requests proceed, now that its rights and files are known."""
        if time.monotonic() - self._peers_listed_at.get(group, float("-inf")) >= LISTED_SECONDS:
            self._peers_listed_at[group] = time.monotonic()
            self._run_in_background(self._cache_peers(group))
        self._authorizer.release(group)

    async def _confirm(self, epoch: int) -> None:
        """Tell the trackers that this peer has saved a removal. `kick` and `device remove` name the peers that do not.

        One word covers all earlier removals. So a member who signs out again and again causes few writes.
        """
        self._heard_epoch = max(self._heard_epoch, epoch)
        if self._is_confirming:
            return
        self._is_confirming = True
        try:
            while epoch := self._heard_epoch:
                self._heard_epoch = 0
                if await self._rights.setting.save() is not None:
                    with suppress(TrackerError):
                        await self._client.note_heard(self._peer_id, epoch)
                await asyncio.sleep(CONFIRM_SECONDS_MIN)
        finally:
            self._is_confirming = False

    async def _confirm_postponed(self) -> None:
        await asyncio.sleep(CONFIRMED_SECONDS)
        epoch, self._postponed_epoch = self._postponed_epoch, 0
        self._sign_outs.clear()
        await self._confirm(epoch)

    async def _follow_until_groups_change(
        self, groups: list[str], revision: int, continued: frozenset[str]
    ) -> None:
        """Follow the events after `revision`, until the groups change, or for a day. Then the caller lists the state
        again: the new list leaves out revocations that no valid token needs, which otherwise would accumulate."""
        following = asyncio.create_task(self._follow(groups, revision, continued))
        changed = asyncio.create_task(self._groups_changed.wait())
        try:
            await asyncio.wait(
                {following, changed}, timeout=LISTED_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            if following.done():
                following.result()
        finally:
            await cancel_and_wait(following, changed)

    async def _follow(self, groups: list[str], listed: int, continued: frozenset[str]) -> None:
        """The rights were listed at the revision `listed`. The files of the groups in `continued` were not listed again,
        so their events are needed from where the last stream ended."""
        watched = frozenset(groups)
        since = min(listed, self._followed_revision or listed) if continued else listed
        self._followed_revision = since
        prefixes = ["/groups", "/keys", f"/users/{self._user}/peers/{self._peer_id}"]
        async with aclosing(self._client.watch(prefixes, since)) as messages:  # type: ignore[type-var]
            async for message in messages:
                self._on_answer()
                if not isinstance(message, Heartbeat):
                    for event in message.ahead:
                        self._revoke_ahead(event, watched, listed)
                    for event in message.events:
                        if not 0 < message.revision <= listed:
                            self._handle(event, message.revision, watched)
                        elif event.type.startswith(("file.", "version.", "swarm", "keepers.")):
                            self._handle(event, message.revision, continued & watched)
                self._followed_revision = max(self._followed_revision, message.revision)
                for group in list(self._listings):
                    self._finish_listing(group)

    def _revoke_ahead(self, event: t.WatchEvent, groups: frozenset[str], listed: int) -> None:
        """Only end the right. The event comes again in its order, and then all else follows."""
        _, _, group, *path = event.path.split("/")
        revocation = GroupEvent(group, path, event.value, 0)
        if group in groups and revocation.epoch > listed:
            if path[:1] == ["files"]:
                self._revoke_manifests(revocation)
            else:
                self._revoke(revocation, user=path[-1] if path else "")

    def _handle(self, event: t.WatchEvent, revision: int, groups: frozenset[str]) -> None:
        _, collection, *path = event.path.split("/")
        if event.type == "member.added" and path[-1] == self._user:
            self._events.join_requests_changed()
        if collection == "keys":
            self._keys_wanted.set()
            if event.type == "key.retired":
                self._credentials.renew_session_soon()
        elif event.type == "peer.unreachable":
            self._announcer.confirm()
        elif event.type.startswith("request."):
            self._events.join_requests_changed()
        elif path and path[0] in groups and (handler := _HANDLERS.get(event.type)) is not None:
            value = event.value if isinstance(event.value, dict) else {}
            in_group = GroupEvent(path[0], path[1:], value, revision)
            try:
                if event.type.startswith(("file.", "version.")):
                    self._change_file_rights(event.type, in_group)  # the rights were listed before the files
                    if revision <= self._files_listed_at.get(in_group.group, 0):
                        return  # the list is newer
                if event.type.startswith("file."):
                    if (listing := self._listings.get(in_group.group)) is not None:
                        listing.record(event, revision)
                        return
                    self._cache.file_revisions[in_group.group] = revision
                handler(self, in_group)
            except msgspec.ValidationError as error:
                log.warning("an event %s is not understood: %s", event.type, error)

    # --- events ---------------------------------------------------------------------------------

    def _peer_changed(self, event: GroupEvent) -> None:
        manifest_id = str(event.value.get("manifest_id", ""))
        peer = msgspec.convert(event.value, t.SwarmPeer)
        self._cache.put_peer(event.group, manifest_id, peer)
        if peer.peer_id != self._peer_id:
            self._swarm_listeners.peer_joined(event.group, manifest_id, peer)
        self._events.peer_joined(event.group, manifest_id, peer)

    def _peer_offers_many(self, event: GroupEvent) -> None:
        if "addresses" in event.value:
            peer = msgspec.convert({**event.value, "complete": False}, t.SwarmPeer)
            self._cache.put_group_peer(event.group, peer)
        self._swarm_listeners.outdate(event.group)
        self._events.swarms_changed(event.group)

    def _member_added(self, event: GroupEvent) -> None:
        if event.subject == self._user:
            self._groups_changed.set()  # the groups are then listed again, which shows whether one was regained

    def _member_changed(self, event: GroupEvent) -> None:
        if event.subject == self._user:
            self._events.join_requests_changed()  # the roles are then listed again
            if event.value.get("role") == "reader":
                self._events.guest_links_allowed(event.group, False)

    def _member_removed(self, event: GroupEvent) -> None:
        self._revoke(event, user=event.subject)
        if event.subject == self._user:
            self._events.group_lost(event.group, NOT_A_MEMBER)
        else:
            self._run_in_background(self._confirm(event.epoch))

    def _tokens_revoked(self, event: GroupEvent) -> None:
        self._revoke(event, user=event.subject)
        if not self._sign_outs:
            self._run_in_background(self._confirm_postponed())
        self._sign_outs[event.group, event.subject] += 1
        if self._sign_outs[event.group, event.subject] <= CONFIRMED_PER_USER_MAX:
            self._run_in_background(self._confirm(event.epoch))
        else:
            self._postponed_epoch = event.epoch
        if (
            event.subject == self._user
        ):  # on another peer; this one still has its session, and gets a new token
            self._credentials.replace_token(event.group)

    def _group_deleted(self, event: GroupEvent) -> None:
        self._revoke(event)
        self._events.group_lost(event.group, "the group was deleted")
        self._events.group_deleted(event.group, int(event.value["group_id"]))

    def _change_file_rights(self, event_type: str, event: GroupEvent) -> None:
        if event_type in ("file.removed", "version.removed"):
            self._revoke_manifests(event)
        elif event_type in ("file.published", "file.replaced"):
            current = msgspec.convert(event.value, t.FileView).manifest_id
            for manifest_id in (current, *event.value.get("restored_manifest_ids", ())):
                self._rights.allow_again(event.group, manifest_id, event.revision)
            self._events.rights_changed()

    def _file_published(self, event: GroupEvent) -> None:
        file = msgspec.convert(event.value, t.FileView)
        self._cache.put_file(file)
        self._events.file_published(file)
        if unlisted := event.value.get("unlisted_manifest_ids"):
            self._swarm_listeners.outdate(file.group, file.name)
            self._events.versions_unlisted(file.group, file.name, unlisted)

    def _file_renamed(self, event: GroupEvent) -> None:
        file, old_name = msgspec.convert(event.value, t.FileView), str(event.value["old_name"])
        self._cache.remove_file(file.group, old_name)
        self._cache.put_file(file)
        self._swarm_listeners.outdate(file.group, old_name)
        self._events.file_renamed(file, old_name)

    def _version_removed(self, event: GroupEvent) -> None:
        self._events.versions_unlisted(
            event.group, event.file_name, event.value.get("unlisted_manifest_ids", ())
        )

    def _revoke_manifests(self, event: GroupEvent) -> None:
        self._swarm_listeners.outdate(event.group, event.file_name)
        for manifest_id in event.value.get("revoked_manifest_ids", ()):
            self._revoke(event, manifest_id=str(manifest_id))

    def _file_removed(self, event: GroupEvent) -> None:
        self._cache.remove_file(event.group, event.file_name)
        self._events.file_removed(event.group, event.file_name)

    def _keepers_changed(self, event: GroupEvent) -> None:
        self._events.keepers_changed(event.group)

    def _settings_changed(self, event: GroupEvent) -> None:
        if "public_links" in event.value:
            self._events.guest_links_allowed(event.group, event.value["public_links"] is True)
        if "token_lifetime_seconds" in event.value:
            self._credentials.replace_token(event.group)

    def _peer_quarantined(self, event: GroupEvent) -> None:
        self._set_quarantined(event.group, self._quarantined(event.group) | {event.subject})

    def _quarantine_lifted(self, event: GroupEvent) -> None:
        self._set_quarantined(event.group, self._quarantined(event.group) - {event.subject})
        self._events.swarms_changed(event.group)

    def _quarantined(self, group: str) -> frozenset[str]:
        return self._authorizer.quarantined.get(group, frozenset())

    def _set_quarantined(self, group: str, peer_ids: frozenset[str]) -> None:
        self._rights.set_quarantined(group, peer_ids)
        self._events.rights_changed()
        self._swarm_listeners.outdate(group)

    def _revoke(self, event: GroupEvent, *, user: str = "", manifest_id: str = "") -> None:
        self._rights.revoke(
            t.RevocationView(group=event.group, user=user, manifest_id=manifest_id, epoch=event.epoch)
        )
        self._events.rights_changed()

    # --- signing keys, and the cache ------------------------------------------------------------

    async def keep_fetching_keys(self) -> None:
        """Fetch the signing keys whenever a key is added, or a peer shows a token with an unknown key."""
        while True:
            await self._keys_wanted.wait()
            self._keys_wanted.clear()
            with suppress(TrackerError):
                self._rights.set_keys((await self._client.list_signing_keys()).keys)
            await asyncio.sleep(KEYS_SECONDS_MIN)

    async def _cache_peers(self, group: str) -> None:
        """Learn some running peers of the group from a few swarms, first from the newest file of each sharer."""
        # Wait a random time, so that not all peers ask at once when the trackers answer again.
        await asyncio.sleep(_random.random())
        files = sorted(self._cache.files(group), key=lambda file: file.shared_at)
        newest = {file.shared_by: file.name for file in files}
        files.sort(key=lambda file: newest[file.shared_by] == file.name)
        named = 0
        for file in reversed(files[-SWARMS_LISTED_MAX:]):
            try:
                answer = await self._client.show_swarm(group, file.name)
            except TrackerError as error:
                if error.code == "not-found":
                    continue
                self._peers_listed_at.pop(group, None)
                return
            self._cache.set_peers(group, answer.manifest_id, answer.peers)
            if (named := named + len(answer.peers)) >= t.SWARM_SAMPLE_PEERS:
                return
            await asyncio.sleep(SWARM_LISTED_SECONDS)


_random = random.Random()  # noqa: S311 - jitter

_HANDLERS: Final[Mapping[str, Callable[[GroupWatch, GroupEvent], None]]] = {
    "swarm.changed": GroupWatch._peer_changed,
    "swarms.changed": GroupWatch._peer_offers_many,
    "member.added": GroupWatch._member_added,
    "member.changed": GroupWatch._member_changed,
    "member.removed": GroupWatch._member_removed,
    "tokens.revoked": GroupWatch._tokens_revoked,
    "group.deleted": GroupWatch._group_deleted,
    "file.published": GroupWatch._file_published,
    "file.replaced": GroupWatch._file_published,
    "file.removed": GroupWatch._file_removed,
    "file.renamed": GroupWatch._file_renamed,
    "version.removed": GroupWatch._version_removed,
    "keepers.changed": GroupWatch._keepers_changed,
    "settings.changed": GroupWatch._settings_changed,
    "peer.quarantined": GroupWatch._peer_quarantined,
    "peer.lifted": GroupWatch._quarantine_lifted,
}
