"""The fallback of a group whose cluster is lost: its members meet like the peers of a file link.

If the owner allows it, the trackers give the members a secret, and a new one after each removal. `trimaran group serve`
and `trimaran get --without-trackers` call `load_fallback`. Their peer has a home of its own, because every member can sign
tokens with the secret, and must not reach the files of other groups with them.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from peer.home.home import Home
from peer.home.state_db import StateDatabase
from peer.swarm.authorization import Authorizer
from peer.tracker.cache import TrackerCache
from peer.tracker.saved_rights import SavedRights
from peer.trackerless.file_link_homes import FileLinkHome, home_for_group
from peer.trackerless.file_link_trackers import KnownSwarms
from trimaran.errors import DeniedError
from trimaran.hints import command_line
from trimaran.reports import State


def load_fallback(home: Path, user: str, group: str) -> tuple[FileLinkHome, KnownSwarms]:
    """Return what the user's home heard last from the trackers about a group. Blocks. Raises TrimaranError."""
    with closing(StateDatabase(Home(home).state_file)) as database:
        rights = SavedRights(database, user, Authorizer())
        secret, token = rights.fallback_secret(group), rights.tokens.get(group)
        cache = TrackerCache(database, user)
        records = [each for each in database.records() if token and each.is_of(group, token.group_id)]
    if not secret:
        raise DeniedError(
            f"This home has no fallback secret of {group}. The owner did not allow it, or this peer has not run since.",
            code="no-fallback",
            hint=f"You can send single files without trackers: {command_line('send', 'PATH')}",
        )
    files = cache.files(group)
    current = {(group, file.name, file.manifest_id) for file in files}
    known = KnownSwarms(
        group=group,
        files=files,
        addresses=[url for urls in reversed(cache.last_addresses.values()) for url in urls],
        shares=[record for record in records if record.key in current and record.state is State.COMPLETE],
    )
    return home_for_group(home, bytes.fromhex(secret)), known


def copy_shares(known: KnownSwarms, source: Home, target: Home, user: str) -> None:
    """Let the peer of `target`, whose user is `user`, offer shares of `source`. The files stay where they are. Blocks."""
    with closing(StateDatabase(source.state_file)) as old, closing(StateDatabase(target.state_file)) as new:
        current = {file.manifest_id for file in known.files}
        for (
            record
        ) in new.records():  # of an earlier fallback; the files may have been unshared or removed since
            if record.origin == "share" or record.manifest_id not in current:
                new.delete(record)
        for record in known.shares:
            manifest, signatures = source.load_manifest(record.manifest_id), old.signatures(record.path)
            if manifest is not None and signatures is not None:
                target.save_manifest(manifest)
                new.put_signatures(record.path, *signatures)
                new.put(replace(record, user=user, origin="share", group_id=0, watch=False))
