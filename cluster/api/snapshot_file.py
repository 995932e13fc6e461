"""The file format of a cluster backup (a saved snapshot).

A tracker streams this format, `trimaran cluster snapshot` saves it, and `trimaran tracker restore` reads it.

    trimaran snapshot 7       magic and format version
    {"cluster_id": ...}       `SnapshotDescription` as one line of JSON
    ...                       the replicated state, in the state machine's snapshot format
    32 bytes                  SHA-256 of all preceding bytes
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from trimaran.structs import FrozenStruct

_MAGIC_PREFIX = b"trimaran snapshot "
_FORMAT = 7
MAGIC = _MAGIC_PREFIX + b"%d\n" % _FORMAT
DESCRIPTION_BYTES_MAX = 1 << 20
_DIGEST_BYTES = 32
_PART_BYTES = 1 << 20


class SnapshotFileError(Exception):
    """The file is not a snapshot, has an unsupported version, or is corrupt."""


class SnapshotDescription(FrozenStruct):
    cluster_id: str
    node: str  # The id of the node that wrote the snapshot.
    created_at_ms: int
    revision: int
    cluster_version: int  # The minimum cluster version that a release must support to read the state.
    version: str  # The Trimaran release that wrote the snapshot.
    ca_pem: str  # The cluster's CA certificate.
    sealed_ca_key: str = ""  # The CA key, encrypted with a passphrase. Empty if it was not included.


def encode(description: SnapshotDescription, state: Iterable[bytes]) -> Iterator[bytes]:
    digest = hashlib.sha256()
    head = MAGIC + msgspec.json.encode(description) + b"\n"
    digest.update(head)
    yield head
    for part in state:
        digest.update(part)
        yield part
    yield digest.digest()


class SnapshotFile:
    """A streaming reader for a snapshot file. The checksum is verified only by reading `state` to the end."""

    def __init__(self, path: Path) -> None:
        """Read the description. Raises `SnapshotFileError` and `OSError`."""
        self.path = path
        with path.open("rb") as file:
            self._head = file.readline(2 * len(MAGIC))
            if not self._head.startswith(_MAGIC_PREFIX):
                raise SnapshotFileError(f"{path} is not a Trimaran snapshot")
            if self._head != MAGIC:
                number = self._head.removeprefix(_MAGIC_PREFIX).strip()
                is_later = number.isdigit() and int(number) > _FORMAT
                remedy = "upgrade Trimaran" if is_later else "use that version"
                raise SnapshotFileError(
                    f"{path} was written by another version of Trimaran; {remedy} to read it"
                )
            line = file.readline(DESCRIPTION_BYTES_MAX)
            self._head += line
        try:
            self.description = msgspec.json.decode(line, type=SnapshotDescription)
        except msgspec.DecodeError as error:
            raise SnapshotFileError(f"{path} is damaged: {error}") from None

    def state(self) -> Iterator[bytes]:
        """Yield the state in parts. Raises `SnapshotFileError` after the last part if the checksum is wrong."""
        digest = hashlib.sha256(self._head)
        remaining = self.path.stat().st_size - len(self._head) - _DIGEST_BYTES
        with self.path.open("rb") as file:
            file.seek(len(self._head))
            while remaining > 0 and (part := file.read(min(_PART_BYTES, remaining))):
                remaining -= len(part)
                digest.update(part)
                yield part
            if remaining or file.read() != digest.digest():
                raise SnapshotFileError(f"{self.path} is damaged or truncated: its checksum does not match")
