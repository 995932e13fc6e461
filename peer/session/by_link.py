"""`LinkSession`: the session of a peer that serves or downloads the file of a link, without an account and a cluster.

`trimaran send` and `trimaran get` open one with `open_link_session`. The engine is the same as for groups; only its
`Trackers` are others (`peer/trackerless/`).
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from cluster.api import certificates
from cluster.api.durable_files import write_durably
from peer.api import PeerSession, PeerSettings
from peer.home.home import Home
from peer.home.identity import SignIn
from peer.session.local import LocalSession, open_session
from peer.swarm.link import Link
from peer.tracker.trackers import Trackers
from peer.trackerless.fallback import copy_shares
from peer.trackerless.file_link import FileLink
from peer.trackerless.keys import LinkKeys
from peer.trackerless.link_homes import LinkHome, delete_unused_homes
from peer.trackerless.link_trackers import KnownSwarms, LinkTrackers, user_of
from peer.trackerless.meeting import MeetingPlace


class Receiver(Struct, frozen=True, kw_only=True):
    """Another peer that has or gets the file of the link."""

    peer_id: str
    address: str  # "" if it has none
    share: float  # of the pieces that it has, from 0 to 1
    is_here: bool  # it is linked to this peer now


class LinkSession(LocalSession):
    """`home` is the home of the link's peer, `users_home` the one with the user's groups."""

    def __init__(
        self,
        settings: PeerSettings,
        home: Home,
        *,
        secret: bytes,
        known: KnownSwarms,
        users_home: Home,
        places: Sequence[MeetingPlace],
    ) -> None:
        keys = LinkKeys(secret)
        ca = home.folder / "ca.pem"
        write_durably(ca, keys.authority.pem.encode())
        super().__init__(replace(settings, ca=ca), home)
        self.identity.sign_in = SignIn(user_of(self.identity.peer_id), session="")
        if known.group:
            copy_shares(known, users_home, home, self.identity.sign_in.user)

        def context() -> ssl.SSLContext:
            return certificates.mutual_context(
                ssl.PROTOCOL_TLS_CLIENT, ca, home.certificate_file, home.key_file
            )

        self._secret = secret
        # By peer id: the latest link, and the pieces of its file.
        self._links: dict[str, tuple[Link, int]] = {}
        self._link_trackers = LinkTrackers(keys, self.identity.peer_id, context, known, places)

    def _trackers_for_engine(self) -> Trackers:
        return self._link_trackers

    async def close(self) -> None:
        await super().close()
        await self._link_trackers.close()

    @property
    def port(self) -> int:
        """The port on which this peer accepts connections."""
        return int(self.listen_address.rpartition(":")[2])

    def link(self, name: str, *, lan: bool = False, dht: bool = False) -> FileLink:
        """Return the link to the shared or downloaded file, with the addresses of this peer."""
        file, engine = self._link_trackers.files.get(name), self.engine
        assert file is not None and engine is not None, "share or get the file first"
        return FileLink(
            name=file.name,
            kind=file.kind,
            size_bytes=file.size_bytes,
            manifest_id=file.manifest_id,
            secret=self._secret,
            lan=lan,
            dht=dht,
            # Without a network, the link is for other users of this machine.
            addresses=tuple(engine.agent.announcer.addresses) or (f"https://127.0.0.1:{self.port}",),
        )

    def receivers(self) -> list[Receiver]:
        """List the peers that are or were linked to this one, since the first call of this method."""
        assert self.engine is not None
        for swarm in self.engine.swarms:
            for link in swarm.links.values():
                self._links[link.peer_id] = link, swarm.manifest.pieces
        return [
            Receiver(
                peer_id=link.peer_id,
                address=next(iter(link.addresses), ""),
                share=link.have.bit_count() / max(1, pieces),
                is_here=not link.is_closed,
            )
            for link, pieces in self._links.values()
        ]


async def open_link_session(
    settings: PeerSettings, home: LinkHome, known: KnownSwarms, places: Sequence[MeetingPlace] = ()
) -> PeerSession:
    """Return a `LinkSession`, or a `RemoteSession` if another command has opened this home already. `settings.home` is the
    user's home. Raises TrimaranError."""
    await asyncio.to_thread(delete_unused_homes, settings.home)
    make = partial(
        LinkSession, secret=home.secret, known=known, users_home=Home(settings.home), places=places
    )
    return await open_session(replace(settings, home=home.folder, trackers=()), make)
