"""The file of a saved snapshot: a description, the replicated state, and a digest over both.

A tracker sends it (`cluster/http/nodes.py`), `trimaran cluster snapshot` keeps it, and `trimaran tracker restore`
begins a new cluster with it.

    trimaran snapshot 3       the format
    {"cluster_id": ...}       `SnapshotDescription`, in one line
    ...                       the state, in the format of `state_machine/state/snapshot.py`
    32 bytes                  SHA-256 of everything before
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

_MAGIC_PREFIX = b"trimaran snapshot "
MAGIC = _MAGIC_PREFIX + b"3\n"
DESCRIPTION_BYTES_MAX = 1 << 20
_DIGEST_BYTES = 32
_PART_BYTES = 1 << 20


class SnapshotFileError(Exception):
    """The file is no snapshot, or it is damaged."""


class SnapshotDescription(msgspec.Struct, frozen=True, kw_only=True):
    cluster_id: str
    node: str  # the node that wrote the snapshot
    created_at_ms: int
    revision: int
    log_level: int  # the lowest that a version of Trimaran must understand to read the state
    version: str  # of Trimaran
    ca_pem: str = ""  # the cluster's CA; "" in an insecure cluster
    sealed_ca_key: str = ""  # the CA's key, encrypted with a passphrase; "" when it was left out


def encode(description: SnapshotDescription, state: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the parts of the file."""
    digest = hashlib.sha256()
    head = MAGIC + msgspec.json.encode(description) + b"\n"
    digest.update(head)
    yield head
    for part in state:
        digest.update(part)
        yield part
    yield digest.digest()


class SnapshotFile:
    def __init__(self, path: Path) -> None:
        """Read the description. Raises `SnapshotFileError` and `OSError`."""
        self.path = path
        with path.open("rb") as file:
            self._head = file.readline(len(MAGIC))
            if not self._head.startswith(_MAGIC_PREFIX):
                raise SnapshotFileError(f"{path} is no snapshot of Trimaran")
            if self._head != MAGIC:
                raise SnapshotFileError(
                    f"{path} was written by another version of Trimaran, and only that can read it"
                )
            line = file.readline(DESCRIPTION_BYTES_MAX)
            self._head += line
        try:
            self.description = msgspec.json.decode(line, type=SnapshotDescription)
        except msgspec.DecodeError as error:
            raise SnapshotFileError(f"{path} is damaged: {error}") from None

    def state(self) -> Iterator[bytes]:
        """Yield the state in parts. Raises `SnapshotFileError` at its end if anything in the file was changed."""
        digest = hashlib.sha256(self._head)
        remaining = self.path.stat().st_size - len(self._head) - _DIGEST_BYTES
        with self.path.open("rb") as file:
            file.seek(len(self._head))
            while remaining > 0 and (part := file.read(min(_PART_BYTES, remaining))):
                remaining -= len(part)
                digest.update(part)
                yield part
            if remaining or file.read() != digest.digest():
                raise SnapshotFileError(f"{self.path} is damaged or cut short: its checksum does not match")
