"""The verbs: the methods of `PeerSession` that one process can call in another process.

`remote.py` encodes the arguments of a call with `Verb.encode`; in the process that runs the peer, `perform` decodes
them and calls the method. All types come from the signatures in `PeerSession`, so a new method works without a change
in this module.
"""

from __future__ import annotations

import functools
import inspect
from pathlib import Path
from typing import Any, Final, get_type_hints

import msgspec

from peer.api import Exit, OnProgress, PeerSession, TrimaranError
from peer.errors import path_as_utf8

_NOT_CALLED_REMOTELY: Final = frozenset({"close", "serve_forever"})
# Verbs that may be called again after a call without an answer. The second call of any other verb could fail because
# the first one succeeded; then the user must decide.
_REPEATABLE: Final = frozenset(
    {
        "get",
        "list_folder",
        "share",
        "verify",
        "pause",
        "resume",
        "ps",
        "status",
        "limits",
        "login",
        "whoami",
        "open_page",
        "follow",
        "followed",
        "guest_links",
    }
)
_ON_PROGRESS: Final = "on_progress"


class Verb:
    """One method of `PeerSession`, with the types of its parameters and its result."""

    def __init__(self, name: str) -> None:
        method = vars(PeerSession)[name]
        types = get_type_hints(method)
        self.name = name
        self.result_type: Any = types.pop("return")
        self.is_repeatable = name in _REPEATABLE
        self._reports_progress = types.pop(_ON_PROGRESS, None) is not None
        self._signature = inspect.signature(method)
        parameters = self._signature.parameters
        # A struct with a field for each parameter: msgspec checks the types of the arguments when it decodes them.
        self._arguments_type = msgspec.defstruct(
            f"{name}_arguments",
            [
                (each, kind)
                if parameters[each].default is inspect.Parameter.empty
                else (each, kind, parameters[each].default)
                for each, kind in types.items()
            ],
            kw_only=True,
        )

    def encode(self, *positional: Any, **named: Any) -> tuple[dict[str, Any], OnProgress | None]:
        """Return the arguments of a call by name, as data that msgpack can encode; and separately its `on_progress`."""
        arguments = self._signature.bind(None, *positional, **named).arguments
        del arguments["self"]
        on_progress = arguments.pop(_ON_PROGRESS, None)
        return msgspec.to_builtins(arguments, enc_hook=_encode_path), on_progress

    def decode(self, data: dict[str, Any], on_progress: OnProgress) -> dict[str, Any]:
        """Return the keyword arguments for the method, from data that `encode` returned. Raises
        msgspec.ValidationError."""
        decoded = msgspec.convert(data, self._arguments_type, dec_hook=lambda kind, value: kind(value))
        arguments = {name: getattr(decoded, name) for name in decoded.__struct_fields__}
        return {**arguments, _ON_PROGRESS: on_progress} if self._reports_progress else arguments


def _encode_path(path: Any) -> str:
    assert isinstance(path, Path)
    return path_as_utf8(path.expanduser().absolute())  # the other process may have another working directory


@functools.cache
def find_verb(name: str) -> Verb | None:
    """Return the verb with this name; None if there is none that other processes can call."""
    method = vars(PeerSession).get(name)
    return Verb(name) if inspect.iscoroutinefunction(method) and name not in _NOT_CALLED_REMOTELY else None


async def perform(session: PeerSession, name: str, data: dict[str, Any], on_progress: OnProgress) -> Any:
    """Call a method of this process's session for another process. `data` has the encoded arguments."""
    verb = find_verb(name)
    try:
        if verb is None:
            raise msgspec.ValidationError(f"there is no verb {name}")
        arguments = verb.decode(data, on_progress)
    except msgspec.ValidationError as error:
        raise TrimaranError(
            f"The running peer does not understand {name!r}, because its version is another one. Nothing was done.",
            exit_code=Exit.USAGE,
            code="other-version",
            hint="Stop it, and start it again with this version.",
        ) from error
    return await getattr(session, name)(**arguments)
