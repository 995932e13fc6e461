"""Exports a public link as a .torrent file, so that a BitTorrent client can download and verify it.

The torrent uses the version 1 format (BEP 3), which all clients read. It is private (BEP 27), uses the
manifest's piece boundaries, and has the link as its web seed (BEP 19).

The torrent contains the secret, so its file is private. The caller revokes the link if `write_torrent` fails,
which is why the errors say that no link was created.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from functools import partial
from pathlib import Path
from typing import Any

from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.public_links.links import PROGRESS_SECONDS, PublicLinks
from peer.public_links.records import PublicLink, link_path, progress_of
from peer.storage.threads import FileThreads, OnRead
from trimaran.bencoding import bencode
from trimaran.errors import ConflictError, IntegrityError, TrimaranError, UsageError
from trimaran.hints import command_line
from trimaran.reports import OnProgress
from trimaran.system.durable_files import write_durably


async def write_torrent(
    file_threads: FileThreads,
    links: PublicLinks,
    link: PublicLink,
    path: Path,
    on_progress: OnProgress,
) -> None:
    """Write a link's torrent to a new file, and record it in the link. Raises TrimaranError and OSError."""
    if os.path.lexists(path):
        raise ConflictError(
            f"{path} already exists. No link was created.",
            code="target-exists",
            hint="Choose another file name.",
        )
    group = links.group_if_servable(link)
    manifest = await asyncio.to_thread(links.manifest_loader(link))
    if group is None or manifest is None:
        raise _source_changed_error(link)
    info = _info_dictionary(
        link, manifest, await _hash_pieces(links, file_threads, link, group, manifest, on_progress)
    )
    await asyncio.to_thread(write_durably, path, _torrent(link, info, links.url), mode=0o600)
    link.torrent = path.as_posix()
    link.info_hash = hashlib.sha1(bencode(info)).hexdigest()  # noqa: S324 - BEP 3 requires SHA-1
    await links.save("No link was created.")


async def _hash_pieces(
    links: PublicLinks,
    file_threads: FileThreads,
    link: PublicLink,
    group: GroupKey,
    manifest: Manifest,
    on_progress: OnProgress,
) -> list[bytes]:
    """Return the SHA-1 of each piece. Every read is verified, so damaged data is never hashed."""

    def hash_piece(index: int, _: OnRead) -> bytes:
        digest = hashlib.sha1()  # noqa: S324 - BEP 3 requires SHA-1
        start, end = manifest.piece_range(index)
        for _number, file_start, file in manifest.files_in(start, end):
            data = links.read_range(
                link, group, file, max(0, start - file_start), min(file.size_bytes, end - file_start)
            )
            if data is None:
                raise _source_changed_error(link)
            digest.update(data)
        return digest.digest()

    hashes = []
    started_at = reported_at = time.monotonic()
    for index in range(manifest.pieces):
        hashes.append(await file_threads.run(partial(hash_piece, index), author=None))
        if time.monotonic() - reported_at > PROGRESS_SECONDS:
            reported_at = time.monotonic()
            on_progress(progress_of(link, index * manifest.piece_bytes, reported_at - started_at))
    return hashes


def _info_dictionary(link: PublicLink, manifest: Manifest, hashes: list[bytes]) -> dict[bytes, Any]:
    """Return the torrent's info dictionary, whose SHA-1 is the info hash."""
    if not manifest.size_bytes:
        raise UsageError(
            f"{link.public_name} is empty, and a torrent needs content. No link was created.",
            code="empty-torrent",
            hint="Omit --torrent.",
        )
    info = {
        b"name": link.public_name.encode(),
        b"piece length": manifest.piece_bytes,
        b"pieces": b"".join(hashes),
        b"private": 1,
        # This gives each link its own info hash, which cannot be computed without the secret.
        b"source": hashlib.sha256(f"torrent {link.secret}".encode()).hexdigest().encode(),
    }
    if manifest.kind == "file":
        return info | {b"length": manifest.size_bytes}
    files = [{b"length": file.size_bytes, b"path": file.path.encode().split(b"/")} for file in manifest.files]
    return info | {b"files": files}


def _torrent(link: PublicLink, info: dict[bytes, Any], url: str) -> bytes:
    # For a folder, clients append its name and the path of each file.
    web_seed = url + (link_path(link) if link.kind == "file" else f"/s/{link.secret}/")
    torrent: dict[bytes, Any] = {
        b"info": info,
        b"url-list": [web_seed.encode()],
        b"created by": b"Trimaran",
        b"comment": f"A private link, without DHT and peer exchange. If it has expired, ask {link.made_by}.".encode(),
    }
    return bytes(bencode(torrent))


def _source_changed_error(link: PublicLink) -> TrimaranError:
    return IntegrityError(
        f"{link.public_name} has changed on disk since it was shared. No link was created.",
        code="source-changed",
        hint=f"Verify it: {command_line('verify', f'{link.group}/{link.name}')}",
    )
