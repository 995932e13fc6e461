"""The homes of the peers that serve file links: one folder in `HOME/links` for each path that is sent, and for each link
that is received.

`trimaran send` and `trimaran get` open them. A home of its own keeps such a peer apart from the peer of the user's groups:
it has another key and other certificates. It also lets both commands continue after an interruption: the same path has
the same link and port again, and a download fetches only what is missing.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
import shutil
import time
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api.durable_files import write_durably
from peer.home.home import Home, HomeInUseError
from peer.trackerless.file_link import SECRET_BYTES, FileLink

UNUSED_SECONDS: Final = 30 * 86_400.0  # a home that no command opened for so long is deleted
STARTING_SECONDS: Final = 60.0  # after that, a home for reading that is not locked was left by a kill
_FILE: Final = "link.json"


class FileLinkHome(Struct, frozen=True, kw_only=True):
    """The home of a link's peer. `port` is 0 before the peer has one."""

    folder: Path
    secret: bytes
    port: int = 0

    def save(self) -> None:
        """Raises OSError."""
        content = {"secret": self.secret, "port": self.port}
        write_durably(self.folder / _FILE, msgspec.json.encode(content), mode=0o600)


class _Content(Struct):
    secret: bytes
    port: int


def home_for_sending(home: Path, path: Path, *, new_link: bool) -> FileLinkHome:
    """Return the home for a path. With `new_link`, or if the path was not sent lately, it has a new secret. Raises OSError,
    and `HomeInUseError` if the earlier link is still served."""
    folder = _folder(home, "sent", _path_bytes(path))
    if new_link:
        _delete(folder)
    with contextlib.suppress(OSError, msgspec.DecodeError):
        saved = msgspec.json.decode((folder / _FILE).read_bytes(), type=_Content)
        return FileLinkHome(folder=folder, secret=saved.secret, port=saved.port)
    made = FileLinkHome(folder=folder, secret=secrets.token_bytes(SECRET_BYTES))
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    made.save()
    return made


def home_for_receiving(home: Path, link: FileLink, target: Path) -> FileLinkHome:
    """Return the home for a link whose file is downloaded into the folder `target`."""
    what = link.secret + bytes.fromhex(link.manifest_id) + _path_bytes(target)
    folder = _folder(home, "received", what)
    return FileLinkHome(folder=folder, secret=link.secret)


def home_for_reading(home: Path, link: FileLink) -> FileLinkHome:
    """Return a new home for a link whose file goes to a pipe. That cannot be continued, so the caller deletes it."""
    return FileLinkHome(folder=_folder(home, "read", secrets.token_bytes(16)), secret=link.secret)


def _path_bytes(path: Path) -> bytes:
    return os.fsencode(path.expanduser().resolve())


def _folder(home: Path, kind: str, what: bytes) -> Path:
    """Return the path of a link's home. With its name, other users could test a guess of what was sent."""
    with contextlib.suppress(OSError):  # an unusable home is reported when it is opened
        for each in (home, home / "links"):
            each.mkdir(mode=0o700, parents=True, exist_ok=True)
        (home / "links").chmod(0o700)
    return home / "links" / f"{kind}-{hashlib.sha256(what).hexdigest()[:16]}"


def delete_unused_homes(home: Path) -> None:
    """Delete the homes that no command opened for `UNUSED_SECONDS`. Blocks."""
    for folder in (home / "links").glob("*-*"):
        oldest = time.time() - (STARTING_SECONDS if folder.name.startswith("read-") else UNUSED_SECONDS)
        with contextlib.suppress(OSError, HomeInUseError):
            if (folder / "lock").stat().st_mtime < oldest:
                _delete(folder)


def _delete(folder: Path) -> None:
    if folder.exists():
        home = Home(folder)
        home.lock()
        try:
            shutil.rmtree(folder)
        finally:
            home.unlock()
