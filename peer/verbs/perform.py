"""Performing a call that came as data, from a client or from the page."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from peer.verbs import (  # noqa: F401
    access_keys,
    accounts,
    browse,
    config,
    consequences,
    copies,
    devices,
    file_links,
    files,
    first_steps,
    groups,
    invites,
    join,
    members,
    pipes,
    rollout,
    saved_copies,
    sync,
    versions,
)
from peer.verbs.errors import user_error
from peer.verbs.host import PERFORMERS, Host, SendData
from trimaran.errors import usage_error
from trimaran.verbs.verb import VERBS

SendEvent = Callable[[str, Any], None]  # gets the name of a callback, and its argument
# `include_extras` keeps the limits that `Annotated` gives a number.
_types_of = functools.cache(functools.partial(get_type_hints, include_extras=True))


async def perform(
    host: Host, name: str, data: dict[str, Any], send_event: SendEvent, send_data: SendData | None = None
) -> Any:
    """Check the arguments of a verb, add its defaults, and return its report. Raises only `TrimaranError`."""
    try:
        return await PERFORMERS[name](host, **_arguments(name, data, send_event, send_data))
    except Exception as error:
        raise user_error(error, host.options.home_folder) from None


def _arguments(
    name: str, data: dict[str, Any], send_event: SendEvent, send_data: SendData | None
) -> dict[str, Any]:
    types = _types_of(PERFORMERS[name])
    callbacks = {
        each: send_data if each == "on_data" else functools.partial(send_event, each)
        for each in types
        if each.startswith("on_")
    }
    try:
        arguments = VERBS[name].bind(**data, **callbacks)
    except TypeError as error:
        raise usage_error(f"The arguments of {name} are wrong: {error}. Nothing was done.") from None
    for each in arguments.keys() - callbacks.keys():
        try:
            arguments[each] = msgspec.convert(arguments[each], types[each], dec_hook=_as_path)
        except msgspec.ValidationError as error:
            raise usage_error(f"The argument `{each}` is wrong: {error}. Nothing was done.") from None
    return arguments


def _as_path(_type: type, text: Any) -> Path:
    return Path(text).expanduser()
