"""The guest links of this home: which there are, how long each counts, and what ends it.

A link has a secret of its own, and stands for one version of a file: it never gains later content, and serves the files
of that version for as long as this peer has them. It ends with its time, with the right of its maker,
and when this peer no longer shares the file. The session makes, lists and ends links here, and `server.py` looks up the
link of each request. An ended link is forgotten, and cannot count again.

The peer may have been off when a right ended. So each link keeps the grant that the trackers named when it was made
(`state_machine/queries.py` `guest_grant`). After a start, it is served only when they have named the same grant again.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
import time
from collections.abc import Callable, Iterator
from typing import Final, Protocol
from urllib.parse import quote

import msgspec
from msgspec import Struct

from cluster.client.errors import TrackerError
from peer.errors import is_refusal, translated_errors
from peer.home.records import GroupKey, ShareKey
from peer.home.state_db import StateDatabase
from peer.settings import GuestAddress, PeerSettings
from peer.sharing.catalog import Holding, SharingContext
from state_machine.timestamps import rfc3339
from trimaran.errors import ConflictError, DeniedError, NoSpaceError, NotFoundError, TrimaranError
from trimaran.hints import command_line
from trimaran.reports import GuestLinkReport, State

log = logging.getLogger("trimaran.peer.guests")

LINKS_MAX: Final = 1000
SECRET_BYTES: Final = 16
RETRY_SECONDS: Final = 1.0  # while no tracker confirms a grant
_SETTING: Final = "guest-links"


class GuestLink(Struct, kw_only=True):
    """Saved in the home: fields keep their names, and new ones need a default."""

    secret: str
    group: str
    name: str
    manifest_id: str
    kind: str
    size_bytes: int
    made_by: str
    made_ms: int
    expires_ms: int
    fetched_bytes: int = 0
    torrent: str | None = None  # where this file was written
    info_hash: str = ""  # of its torrent, in hex
    grant: str  # see `FileAnswer.guest_grant`

    @property
    def link_id(self) -> str:
        """The name of the link for people. It says nothing about the secret."""
        return hashlib.sha256(self.secret.encode()).hexdigest()[:8]

    @property
    def key(self) -> ShareKey:
        return ShareKey(self.group, self.name, self.manifest_id)


def path_of(link: GuestLink, *parts: str) -> str:
    """Return the path of a link's URL, or of a file below it.

    The secret stands in the path, because libtorrent drops web seeds with a query on the local network.
    """
    return "/" + "/".join(quote(part, safe="") for part in ("s", link.secret, link.name, *parts))


class _Saved(Struct):
    """What the home keeps."""

    links: list[GuestLink] = []
    address: GuestAddress = GuestAddress()
    url: str = ""  # the first part of each link, as it was last


class GuestContext(SharingContext, Protocol):
    """The parts of the running peer that guest links use. `Engine` implements it."""

    settings: PeerSettings


class GuestLinks:
    """`on_change` is called when a link has ended, or can no longer be served. For the event loop only."""

    def __init__(self, context: GuestContext, address: GuestAddress) -> None:
        self._context = context
        saved = _load(context.database)
        self.address = msgspec.structs.replace(address, listen=address.listen or saved.address.listen)
        self.url = saved.url
        self._links = {link.secret: link for link in saved.links}
        # Secrets of links: those that are not served until their grant is confirmed, and those to ask about.
        self._unconfirmed = set(self._links)
        self._to_confirm: set[str] = set()
        self._is_confirmation_due = asyncio.Event()
        self._is_saved = True
        self._saving = asyncio.Lock()
        self.on_change: Callable[[], None] = lambda: None

    def __iter__(self) -> Iterator[GuestLink]:
        return iter(self._links.values())

    def __len__(self) -> int:
        return len(self._links)

    # --- what counts ----------------------------------------------------------------------------

    def find(self, secret: str) -> GuestLink | None:
        """Return the link with this secret; None if there is none, or if it has ended."""
        link = self._links.get(secret)
        return None if link is None or self._has_ended(link) else link

    def served(self, link: GuestLink) -> GroupKey | None:
        """Return the group whose content a link gives away; None if it cannot be served now."""
        credentials, catalog = self._context.agent.credentials, self._context.catalog
        group = GroupKey(link.group, credentials.group_id(link.group) or 0)
        if (
            self._links.get(link.secret) is not link
            or self._has_ended(link)
            or link.secret in self._unconfirmed
            or not credentials.has_fresh_token(link.group)  # this user may be no member any more
            or not catalog.knows((group, link.manifest_id))
            or catalog.why_refused(group, link.key)
        ):
            return None
        return group

    def _has_ended(self, link: GuestLink) -> bool:
        catalog = self._context.catalog
        copies = [copy for copy in catalog.find(link.group, link.name) if not copy.is_removed]
        return (
            link.expires_ms <= time.time() * 1000
            or link.made_by != self._context.signed_in_as
            or self._context.agent.credentials.session_error is not None
            or link.group in catalog.lost_groups
            or not any(
                catalog.knows((copy.group, link.manifest_id))
                or (copy.version and copy.version.manifest_id == link.manifest_id)
                for copy in copies
            )
        )

    def check(self) -> None:
        """Forget the links that have ended. Called whenever a right may have changed, and about once a second."""
        self._forget([link for link in self if self._has_ended(link)])

    def _forget(self, ended: list[GuestLink]) -> None:
        for link in ended:
            del self._links[link.secret]
            self._is_saved = False
            log.info("the guest link %s to %s/%s has ended", link.link_id, link.group, link.name)
        self.on_change()
        if not self._is_saved and not self._saving.locked():
            self._context.run_in_background(self._save())

    def set_allowed(self, group: str, allowed: bool) -> None:
        """The owner of a group allows guest links, or does not. Called whenever a tracker tells it."""
        links = [link for link in self if link.group == group]
        self._confirm_soon(links)  # events may have been missed
        if not allowed:
            # Only the grant ends a link, because this news may be older than the link.
            self._unconfirmed.update(link.secret for link in links)

    def _confirm_soon(self, links: list[GuestLink]) -> None:
        self._to_confirm.update(link.secret for link in links)
        self._is_confirmation_due.set()

    async def keep_confirming(self) -> None:
        """Ask the trackers for the grants that are due, one at a time, until cancelled."""
        while True:
            await self._is_confirmation_due.wait()
            while self._to_confirm:
                if (link := self._links.get(self._to_confirm.pop())) is not None:
                    await self._confirm(link)
            self._is_confirmation_due.clear()
            self.on_change()

    async def _confirm(self, link: GuestLink) -> None:
        try:
            is_granted = (
                await self._context.client.show_file(link.group, link.name)
            ).guest_grant == link.grant
        except TrackerError as error:
            if not is_refusal(error):
                self._to_confirm.add(link.secret)
                await asyncio.sleep(RETRY_SECONDS)
                return
            is_granted = False
        if not is_granted and link.secret in self._links:
            self._forget([link])
        if link.secret not in self._to_confirm:  # else there is news that this answer may not know
            self._unconfirmed.discard(link.secret)

    # --- making and ending ----------------------------------------------------------------------

    async def make(self, group: str, name: str, valid_seconds: int) -> GuestLink:
        """Make a link to the current version of a file, which this peer must share. Raises TrimaranError."""
        context = self._context
        with translated_errors():
            await context.agent.ensure_token(group)
            answer = await context.client.show_file(group, name)
        if answer.guest_grant is None:
            raise DeniedError(
                f"The owner of {group} has not allowed guest links.",
                code="guest-links-off",
                hint=f"The owner can allow them: {command_line('group config', group, 'public_links', 'true')}",
            )
        file = answer.file
        if not _has_intact_copy(context, ShareKey(group, name, file.manifest_id)):
            reasons = "".join(f" {copy.reason}" for copy in context.catalog.find(group, name) if copy.reason)
            raise NotFoundError(
                f"This peer does not share the whole of {group}/{name}.{reasons}",
                code="not-shared-here",
                hint=f"Get it first: {command_line('get', f'{group}/{name}')}",
            )
        if len(self) >= LINKS_MAX:
            raise ConflictError(
                f"This peer has {LINKS_MAX} guest links already.",
                code="over-limit",
                hint=f"End some of them: {command_line('link revoke', 'LINK')}",
            )
        now_ms = time.time_ns() // 1_000_000
        link = GuestLink(
            secret=secrets.token_urlsafe(SECRET_BYTES),
            group=group,
            name=name,
            manifest_id=file.manifest_id,
            kind=file.kind,
            size_bytes=file.size_bytes,
            made_by=context.signed_in_as,
            made_ms=now_ms,
            expires_ms=now_ms + valid_seconds * 1000,
            grant=answer.guest_grant,
        )
        self._links[link.secret] = link
        self._confirm_soon([link])  # the event that ends it may have come before this answer
        self._is_saved = False
        if not await self._save():
            self._links.pop(link.secret, None)
            raise _disk_full("No link was made.")
        return link

    async def save_changes(self) -> None:
        """Save changes to the fields of a link. Raises TrimaranError."""
        if not await self._save():
            raise _disk_full("No link was made.")

    async def end(self, named: str) -> GuestLink:
        """End the link with this id, secret or URL, and the transfers that use it. Raises TrimaranError."""
        link = next((each for each in self if each.link_id == named or each.secret in named.split("/")), None)
        if link is None:
            raise NotFoundError(
                f"There is no guest link {named} in this home.",
                code="no-such-link",
                hint=f"See the links: {command_line('link list')}",
            )
        del self._links[link.secret]
        self._is_saved = False
        self.on_change()
        if not await self._save():
            raise _disk_full(
                "The link has ended, but counts again if the peer is restarted before there is room."
            )
        return link

    async def _save(self) -> bool:
        """Save all links. Return whether that succeeded; `check` tries again later."""
        async with self._saving:
            self._is_saved = True
            body = msgspec.msgpack.encode(_Saved(list(self), self.address, self.url))
            try:
                await asyncio.to_thread(self._context.database.put_setting, _SETTING, body)
            except OSError as error:
                self._is_saved = False
                log.warning("the guest links could not be saved: %s", error.strerror or error)
            return self._is_saved

    async def save_address(self, address: GuestAddress, url: str) -> None:
        """Keep where the links are served, so that their URLs stay the same after the next start."""
        if (address, url) != (self.address, self.url):
            self.address, self.url = address, url
            await self._save()

    async def stop(self) -> None:
        """Save how much was fetched."""
        if self._links or not self._is_saved:
            await self._save()

    def report(self, link: GuestLink) -> GuestLinkReport:
        reason = (
            ""
            if _has_intact_copy(self._context, link.key)
            else "the file has changed here; guests get only what this peer still has of it"
        )
        return _report(link, self.url, reason if self.served(link) else "it cannot be served now")


def _has_intact_copy(context: GuestContext, key: ShareKey) -> bool:
    """Return whether this peer has a complete and unmodified copy of the version."""
    for copy in context.catalog.find(key.group, key.name):
        offers = context.catalog.offers(copy.group, copy.name)
        is_whole = any(each.key == key and context.catalog.holding(each) is Holding.WHOLE for each in offers)
        is_version = copy.version is not None and copy.version.manifest_id == key.manifest_id
        if (
            is_whole
            and is_version
            and copy.state is State.COMPLETE
            and not copy.update
            and not copy.conflicts
        ):
            return True
    return False


def saved_guest_links(database: StateDatabase) -> list[GuestLinkReport]:
    """Return reports about the links of a peer that does not run. Blocks."""
    saved = _load(database)
    now_ms = time.time() * 1000
    return [
        _report(link, saved.url, "this peer does not run") for link in saved.links if link.expires_ms > now_ms
    ]


def _load(database: StateDatabase) -> _Saved:
    body = database.setting(_SETTING)
    return _Saved() if body is None else msgspec.msgpack.decode(body, type=_Saved)


def _report(link: GuestLink, url: str, reason: str) -> GuestLinkReport:
    is_folder = link.kind == "folder"
    return GuestLinkReport(
        link_id=link.link_id,
        url=f"{url}{path_of(link)}{'/' if is_folder else ''}",
        group=link.group,
        name=link.name,
        kind="folder" if is_folder else "file",
        size_bytes=link.size_bytes,
        manifest_id=link.manifest_id,
        made_by=link.made_by,
        made_at=rfc3339(link.made_ms),
        expires_at=rfc3339(link.expires_ms),
        encrypted=url.startswith("https:"),
        fetched_bytes=link.fetched_bytes,
        reason=reason,
        torrent=link.torrent,
        info_hash=link.info_hash or None,
    )


def _disk_full(outcome: str) -> TrimaranError:
    return NoSpaceError(
        f"The disk with this peer's home is full. {outcome}", code="no-space", hint="Make room there."
    )
