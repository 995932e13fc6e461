"""The RPC dispatcher, which validates a decoded call from a client or the web UI and runs its handler.

Importing this module imports every handler module, and so registers the handlers.

`RPC_METHODS` holds the client library's declarations, which supply parameter names and defaults. The
handler's annotations supply the types. A parameter named `on_*` is a callback, whose calls are streamed to
the client. The dispatcher does no access control: the control socket is private to the OS user, and the web
UI applies its own restrictions before it calls `dispatch`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from peer.rpc import space
from peer.rpc.admin import (  # noqa: F401 - importing a module registers its handlers
    access_keys,
    accounts,
    config,
    control,
    daemon,
    devices,
    groups,
    impact,
    invites,
    join,
    lost_devices,
    members,
    netcheck,
    redundancy,
    replication,
    take_over,
    tracker_offers,
)
from peer.rpc.admin.daemon_health import explain_error
from peer.rpc.errors import user_error
from peer.rpc.host import HANDLERS, Host, SendData
from peer.rpc.shares import (  # noqa: F401
    browse,
    cached_versions,
    files,
    history,
    mounts,
    references,
    restore,
    rollout,
    selective_sync,
    send_links,
    spooling,
    streams,
    sync,
    sync_offers,
    sync_preview,
    sync_wait,
    tags,
    verify,
    versions,
    withdrawals,
)
from peer.rpc.suggestions import add_suggestion
from trimaran.errors import NoSpaceError, usage_error
from trimaran.rpc.method import RPC_METHODS

SendEvent = Callable[[str, Any], None]  # Takes the name of a callback and its argument.
# `include_extras` keeps the limits that `Annotated` gives a number.
_types_of = functools.cache(functools.partial(get_type_hints, include_extras=True))
# An invite may belong to another cluster, and a program that can fall back to its cache must not wait for a diagnosis.
_UNEXPLAINED = ("client.join", "cache.fetch")


async def dispatch(
    host: Host,
    name: str,
    data: dict[str, Any],
    send_event: SendEvent = lambda callback, value: None,
    send_data: SendData | None = None,
) -> Any:
    """Validate the arguments of an RPC method, run its handler, and return the result. Raises only `TrimaranError`."""
    try:
        arguments = _arguments(name, data, send_event, send_data)
        await mounts.reject_paths_in_mounts(
            [value for value in arguments.values() if isinstance(value, Path)]
        )
        return await HANDLERS[name](host, **arguments)
    except Exception as error:
        shown = user_error(error, host.options.home_folder)
    await add_suggestion(host, name, data, shown)
    if isinstance(shown, NoSpaceError) and shown.code == "no-space" and (engine := host.running_engine):
        shown.details += await space.advice(engine, shown.full_path)
    if name not in _UNEXPLAINED:
        shown = await explain_error(host, shown)
    raise shown


def _arguments(
    name: str, data: dict[str, Any], send_event: SendEvent, send_data: SendData | None
) -> dict[str, Any]:
    """Apply the defaults, convert each argument to the handler's type, and add the `on_*` callbacks."""
    types = _types_of(HANDLERS[name])
    callbacks = {
        parameter: send_data if parameter == "on_data" else functools.partial(send_event, parameter)
        for parameter in types
        if parameter.startswith("on_")
    }
    try:
        arguments = RPC_METHODS[name].bind(**data, **callbacks)
    except TypeError as error:
        raise usage_error(f"Invalid arguments for {name}: {error}. Nothing was done.") from None
    for parameter in arguments.keys() - callbacks.keys():
        try:
            arguments[parameter] = msgspec.convert(arguments[parameter], types[parameter], dec_hook=_as_path)
        except msgspec.ValidationError as error:
            raise usage_error(f"Invalid argument `{parameter}`: {error}. Nothing was done.") from None
    return arguments


def _as_path(_type: type, text: Any) -> Path:
    return Path(text).expanduser()
