"""The files that describe a guest link to download programs: a torrent, and a Metalink (RFC 5854).

`LocalSession.make_guest_link` has them written. The torrent is of version 1 (BEP 3), which all clients read. It is
private (BEP 27), has the stretches of the manifest as its pieces, and names the link as its web seed (BEP 19).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from pathlib import Path
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, tostring

from fastbencode import bencode

from cluster.api.durable_files import write_durably
from peer.guests.links import GuestContext, GuestLink, GuestLinks, path_of
from peer.home.records import GroupKey
from peer.manifest import Manifest
from trimaran.errors import ConflictError, IntegrityError, TrimaranError, UsageError
from trimaran.hints import command_line
from trimaran.reports import OnProgress, Progress, State

PROGRESS_SECONDS: Final = 0.25


class Descriptions:
    def __init__(self, context: GuestContext, links: GuestLinks) -> None:
        self._context = context
        self._links = links

    async def write(
        self,
        link: GuestLink,
        torrent: Path | None,
        metalink: Path | None,
        on_progress: OnProgress,
    ) -> None:
        """Write the files that are named, and replace none. Raises TrimaranError and OSError."""
        for path in (torrent, metalink):
            if path is not None and os.path.lexists(path):
                raise ConflictError(
                    f"{path} exists. No link was made.", code="target-exists", hint="Name a new file."
                )
        group, url = self._links.served(link), self._links.url
        manifest = await asyncio.to_thread(self._context.store.manifest, link.manifest_id)
        if group is None or manifest is None:
            raise _changed(link)
        if torrent is not None:
            info = _info(link, manifest, await self._hashes(link, group, manifest, "sha1", on_progress))
            link.torrent, link.info_hash = str(torrent), _sha1(bencode(info)).hex()
            await asyncio.to_thread(write_durably, torrent, _torrent(link, info, url), mode=0o600)
        if metalink is not None:
            hashes = (
                await self._hashes(link, group, manifest, "sha256", on_progress)
                if link.kind == "file"
                else []
            )
            content = await asyncio.to_thread(_metalink, link, manifest, hashes, url)
            await asyncio.to_thread(write_durably, metalink, content, mode=0o600)
            link.metalink = str(metalink)
        await self._links.save_changes()

    async def _hashes(
        self, link: GuestLink, group: GroupKey, manifest: Manifest, algorithm: str, on_progress: OnProgress
    ) -> list[bytes]:
        """Hash each stretch of the joined files. The store checks the bytes, so no damage is vouched for."""

        def hash_piece(index: int) -> bytes:
            digest = hashlib.new(algorithm)
            for number, start, end in manifest.files_in(*manifest.stretch(index)):
                if (
                    data := self._context.store.read_range(group, manifest.files[number], start, end)
                ) is None:
                    raise _changed(link)
                digest.update(data)
            return digest.digest()

        hashes = []
        began_at = reported_at = time.monotonic()
        for index in range(manifest.pieces):
            hashes.append(
                await asyncio.get_running_loop().run_in_executor(
                    self._context.file_threads, hash_piece, index
                )
            )
            if time.monotonic() - reported_at > PROGRESS_SECONDS:
                reported_at = time.monotonic()
                on_progress(_progress(link, index * manifest.piece_bytes, reported_at - began_at))
        return hashes


def _info(link: GuestLink, manifest: Manifest, hashes: list[bytes]) -> dict[bytes, Any]:
    """Return the part of a torrent whose SHA-1 is the info hash."""
    if not manifest.size_bytes:
        raise UsageError(
            f"{link.name} is empty, and a torrent cannot be. No link was made.",
            code="empty-torrent",
            hint="Leave out --torrent.",
        )
    info = {
        b"name": link.name.encode(),
        b"piece length": manifest.piece_bytes,
        b"pieces": b"".join(hashes),
        b"private": 1,
        # Each link gets an info hash of its own, which strangers cannot compute.
        b"source": hashlib.sha256(f"torrent {link.secret}".encode()).hexdigest().encode(),
    }
    if manifest.kind == "file":
        return info | {b"length": manifest.size_bytes}
    files = [{b"length": file.size_bytes, b"path": file.path.encode().split(b"/")} for file in manifest.files]
    return info | {b"files": files}


def _torrent(link: GuestLink, info: dict[bytes, Any], url: str) -> bytes:
    # For a folder, clients append its name and the path of each file.
    web_seed = url + (path_of(link) if link.kind == "file" else f"/s/{link.secret}/")
    torrent: dict[bytes, Any] = {
        b"info": info,
        b"url-list": [web_seed.encode()],
        b"created by": b"Trimaran",
        b"comment": f"A private link, without DHT and peer exchange. If it has ended, ask {link.made_by}.".encode(),
    }
    return bytes(bencode(torrent))


def _metalink(link: GuestLink, manifest: Manifest, hashes: list[bytes], url: str) -> bytes:
    """Only a single file gets `hashes`, which are SHA-256: the pieces of a folder span several files."""
    root = Element("metalink", xmlns="urn:ietf:params:xml:ns:metalink")
    for entry in manifest.files:
        parts = entry.path.split("/") if entry.path else []
        file = SubElement(root, "file", name="/".join([link.name, *parts]))
        SubElement(file, "size").text = str(entry.size_bytes)
        SubElement(file, "url").text = url + path_of(link, *parts)
        if hashes:
            pieces = SubElement(file, "pieces", length=str(manifest.piece_bytes), type="sha-256")
            for digest in hashes:
                SubElement(pieces, "hash").text = digest.hex()
    return bytes(tostring(root, encoding="utf-8", xml_declaration=True))


def _sha1(data: bytes | bytearray) -> bytes:
    return hashlib.sha1(data).digest()  # noqa: S324 - BEP 3 demands it


def _progress(link: GuestLink, done_bytes: int, seconds: float) -> Progress:
    return Progress(
        group=link.group,
        name=link.name,
        state=State.HASHING,
        done_bytes=done_bytes,
        size_bytes=link.size_bytes,
        rate_bytes_per_second=done_bytes / seconds,
        seconds_left=None,
        peers=0,
        sources=[],
    )


def _changed(link: GuestLink) -> TrimaranError:
    return IntegrityError(
        f"{link.name} is no longer on this disk as it was shared. No link was made.",
        code="source-changed",
        hint=f"Check it: {command_line('verify', f'{link.group}/{link.name}')}",
    )
