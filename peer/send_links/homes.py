"""The temporary homes of send links: a folder in `HOME/links` for each path sent and each link received.

A separate home gives the transfer its own key and certificates, apart from the user's groups. It also makes transfers
resumable: sending the same content from the same path gives the same link and port, and a repeated download
fetches only what is missing.

Locking a home rewrites its `lock` file, so that file's mtime is the time of the last use. The prefix of a
folder's name is "sent", "received" or "read" (piped to a program).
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
from msgspec.structs import replace

from peer.home.home import Home, HomeInUseError
from peer.send_links.link import SECRET_BYTES, SendLink
from trimaran.structs import FrozenStruct
from trimaran.system.durable_files import write_durably
from trimaran.system.ownership import make_private_folder

UNUSED_SECONDS: Final = 30 * 86_400.0  # A home that has not been opened for this long is deleted.
# An unlocked home for piping that is older than this was left by a killed process.
STARTING_SECONDS: Final = 60.0
_FILE: Final = "link.json"


class SendLinkHome(FrozenStruct):
    """The home of a send link, with the link's secret and the sender's listen port (0 until it has one)."""

    folder: Path
    secret: bytes
    port: int = 0
    manifest_id: str = ""  # The only content that may be sent with the secret. Empty until it is known.

    def for_manifest(self, manifest_id: str) -> SendLinkHome:
        """Return this home for sending `manifest_id`, with a new secret if the old one was used for other content.

        Peers that have the same secret trust each other, so the holders of an old link could get the new content.
        """
        is_changed = self.manifest_id not in ("", manifest_id)
        secret = secrets.token_bytes(SECRET_BYTES) if is_changed else self.secret
        return replace(self, secret=secret, manifest_id=manifest_id)

    def save(self) -> None:
        """Write the secret, the port and the manifest id durably. Raises `OSError`."""
        content = _Content(self.secret, self.port, self.manifest_id)
        write_durably(self.folder / _FILE, msgspec.json.encode(content), mode=0o600)


class _Content(Struct):
    secret: bytes
    port: int
    manifest_id: str


def home_for_sending(home: Path, path: Path, *, new_link: bool) -> SendLinkHome:
    """Return the home for sending a path. It has a new secret if `new_link` is set or the path was not sent recently.

    Raises `OSError`, and `HomeInUseError` if `new_link` is set while the earlier link is being served.
    """
    folder = _folder(home, "sent", _path_bytes(path))
    if new_link:
        _delete(folder)
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, msgspec.DecodeError):
        saved = msgspec.json.decode((folder / _FILE).read_bytes(), type=_Content)
        return SendLinkHome(
            folder=folder, secret=saved.secret, port=saved.port, manifest_id=saved.manifest_id
        )
    made = SendLinkHome(folder=folder, secret=secrets.token_bytes(SECRET_BYTES))
    make_private_folder(folder, parents=True)
    made.save()
    return made


def home_for_receiving(home: Path, link: SendLink, target: Path) -> SendLinkHome:
    """Return the home for a link whose file is downloaded into the folder `target`."""
    what = link.secret + bytes.fromhex(link.manifest_id) + _path_bytes(target)
    folder = _folder(home, "received", what)
    return SendLinkHome(folder=folder, secret=link.secret)


def home_for_reading(home: Path, link: SendLink) -> SendLinkHome:
    """Return a new home for piping a link's file. A pipe cannot be resumed, so the caller deletes the home."""
    return SendLinkHome(folder=_folder(home, "read", secrets.token_bytes(16)), secret=link.secret)


def _path_bytes(path: Path) -> bytes:
    return os.fsencode(path.expanduser().resolve())


def _folder(home: Path, kind: str, what: bytes) -> Path:
    """Return the path of a link's home. The parent is private, because the name would confirm a guess of what was sent."""
    with contextlib.suppress(OSError):  # An unusable home is reported when it is opened.
        for parent in (home, home / "links"):
            make_private_folder(parent, parents=True)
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
    """Delete a link's home, if it exists. Raises `HomeInUseError` while a transfer uses it."""
    if folder.exists():
        home = Home(folder)
        home.lock()
        try:
            shutil.rmtree(folder)
        finally:
            home.unlock()
