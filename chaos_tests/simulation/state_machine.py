"""The state machine that the simulation replicates: a small key-value store that is easy to compare.

A `put` has a request id and is deduplicated. A `bump` has none and is not idempotent, so applying it twice is
visible. A `refuse` command is always rejected. A hash chain covers every applied command, so two state
machines with the same revision and chain have the same history.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any
from zlib import crc32

import msgspec

type Command = tuple[str, str, str, str]
"""(kind, request id or "", key, value), where the kind is `put`, `bump` or `refuse`."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[str, str, str, str]).decode


class _State(msgspec.Struct, array_like=True):
    revision: int = 0
    chain: int = 0
    values: dict[str, str] = {}
    outcomes: dict[str, int] = {}  # The resulting revision, by request id.


_decode_state = msgspec.msgpack.Decoder(_State).decode


def encode_command(command: Command) -> bytes:
    return _encode(command)


class SimulatedStateMachine:
    """A `ReplicatedStateMachine` that calls `applied(revision, chain, command)` for every change.

    Turning off `deduplicates` or `rejects_by_value` reintroduces PySyncObj's defect 14 or 12.
    """

    def __init__(
        self,
        applied: Callable[[int, int, bytes], None],
        applied_twice: Callable[[str], None],
        *,
        deduplicates: bool = True,
        rejects_by_value: bool = True,
    ) -> None:
        self.state = _State(0, 0, {}, {})
        self._applied = applied
        self._applied_twice = applied_twice
        self._deduplicates = deduplicates
        self._rejects_by_value = rejects_by_value

    cluster_version = cluster_version_max = 1
    internal_errors = (0, 0)

    def apply(self, commands: Sequence[bytes]) -> list[Any]:
        return [self._apply(command) for command in commands]

    def _apply(self, command: bytes) -> Any:
        state = self.state
        try:
            kind, request, key, value = _decode(command)
        except msgspec.DecodeError:
            return "unreadable"
        if kind == "refuse":
            if not self._rejects_by_value:
                raise KeyError(key)
            return "refused"
        if request and request in state.outcomes:
            if self._deduplicates:
                return state.outcomes[request]
            self._applied_twice(request)
        state.revision += 1
        state.chain = crc32(command, state.chain)
        state.values[key] = value if kind == "put" else state.values.get(key, "") + "+"
        if request:
            state.outcomes[request] = state.revision
        self._applied(state.revision, state.chain, command)
        return state.revision

    def freeze(self) -> _Frozen:
        state = self.state
        return _Frozen(_encode((state.revision, state.chain, state.values, state.outcomes)))

    def loader(self) -> _Loader:
        return _Loader(self)

    def digest(self) -> bytes:
        """Return a checksum of the whole state. Unlike the chain, it also covers data loaded from a snapshot."""
        return crc32(_encode(self.state)).to_bytes(4, "little")


class _Frozen:
    def __init__(self, data: bytes) -> None:
        self._data = data

    def slices(self) -> Iterator[bytes]:
        for at in range(0, len(self._data), 700):
            yield self._data[at : at + 700]


class _Loader:
    """A `StateLoader` that pretends to need two calls of `work` for each chunk."""

    def __init__(self, state_machine: SimulatedStateMachine) -> None:
        self._state_machine = state_machine
        self._data = bytearray()
        self._steps_left = 0

    def feed(self, data: bytes) -> None:
        self._data += data
        self._steps_left = 2

    def work(self) -> bool:
        if self._steps_left > 0:
            self._steps_left -= 1
        return self._steps_left > 0

    def finish(self) -> None:
        try:
            self._state_machine.state = _decode_state(bytes(self._data))
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from error
