"""Encodes and decodes Raft log entries: a command with its caller and request id, as MessagePack.

`caller`, `request_id` and `request_hash` feed the idempotency cache. An entry with an empty `request_id`
bypasses that cache.
"""

from __future__ import annotations

from typing import Final

import msgspec

from . import limits
from .cluster_version import CLUSTER_VERSION_MAX, UnsupportedClusterVersionError
from .commands import AnyCommand, Entry
from .errors import Error
from .outcomes import RuleRejection

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Entry)


def encode(
    command: AnyCommand,
    *,
    caller: str = "",
    request_id: str = "",
    request_hash: bytes = b"",
    login: tuple[str, str] | None = None,
) -> bytes:
    """Return the log entry to propose."""
    return _encoder.encode(
        Entry(command, caller, request_id, request_hash, command.min_cluster_version, login)
    )


def decode(data: bytes) -> Entry | RuleRejection:
    """Decode a committed log entry.

    Malformed bytes yield a rejection rather than an exception, which would stop every node that applies the
    log. Raises `UnsupportedClusterVersionError` if the entry needs a newer release, because this node must
    then stop.
    """
    if len(data) > limits.COMMAND_BYTES_MAX:
        return RuleRejection(Error.COMMAND_TOO_LARGE, {"limit": limits.COMMAND_BYTES_MAX})
    try:
        entry = _decoder.decode(data)
    except msgspec.MsgspecError, ValueError, RecursionError:
        # A command from a newer release looks malformed, but the nodes that know it will apply it.
        cluster_version = _cluster_version_in(data)
        if cluster_version is not None and cluster_version > CLUSTER_VERSION_MAX:
            raise UnsupportedClusterVersionError(cluster_version) from None
        return RuleRejection(Error.MALFORMED_COMMAND)
    if entry.cluster_version > CLUSTER_VERSION_MAX:
        raise UnsupportedClusterVersionError(entry.cluster_version)
    return entry


def _cluster_version_in(data: bytes) -> int | None:
    """Return the cluster version of an entry that could not be decoded, or None if it has none."""
    try:
        _command, _caller, _request_id, _request_hash, cluster_version, *_ = msgspec.msgpack.decode(
            data, type=list
        )
    except msgspec.MsgspecError, ValueError, TypeError, RecursionError:
        return None
    return cluster_version if type(cluster_version) is int else None
