"""Pins what scripts depend on: the HTTP API, the library's RPC methods with their results, and the commands."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator
from typing import Any, get_args

import msgspec
from cyclopts import App, Parameter
from golden_files import assert_matches_golden
from type_descriptions import describe_types

import trimaran.client  # noqa: F401 - importing a method declares it
from cluster.api.routes import ROUTES
from trimaran.rpc.method import RPC_METHODS, RpcMethod
from trimaran_cli.cli.command_tree import build_app


def test_the_types_of_the_http_api_are_unchanged() -> None:
    types = {}
    for route in ROUTES:
        parts = {
            "query": route.query_type,
            "body": route.body,
            "response": route.response_type or route.stream_of,
        }
        types |= {f"{route.method} {route.path} {part}": kind for part, kind in parts.items()}
    assert_matches_golden("http_types.txt", describe_types(types))


def arguments_of(method: RpcMethod) -> type:
    """Return a struct with a field for each argument that a client sends."""
    fields: list[Any] = []
    for name, parameter in list(inspect.signature(method.function).parameters.items())[1:]:
        if not name.startswith("on_"):
            is_path = os.PathLike[str] in get_args(method.types[name])
            default = () if parameter.default is parameter.empty else (parameter.default,)
            fields.append((name, str if is_path else method.types[name], *default))
    return msgspec.defstruct(f"{method.name}.arguments", fields, kw_only=True)


def test_the_types_of_rpc_methods_are_unchanged() -> None:
    types = {}
    for name, method in sorted(RPC_METHODS.items()):
        types |= {f"{name} arguments": arguments_of(method), f"{name} result": method.types["return"]}
        for callback in (parameter for parameter in method.types if parameter.startswith("on_")):
            function = get_args(method.types[callback])[
                0
            ]  # The annotation is `Callable[[Value], None] | None`.
            if callback != "on_data":
                types[f"{name} {callback}"] = get_args(function)[0][0]
    assert_matches_golden("rpc_types.txt", describe_types(types))


def command_options(app: App, words: str) -> Iterator[str]:
    """Yield a line for each command at or below `app`, in the syntax of a union of its options."""
    if app.default_command is not None:
        arguments = app.assemble_argument_collection(default_parameter=Parameter(negative=""))
        names = (name for argument in arguments if argument.parse for name in argument.names)
        yield f"{words}: {' | '.join(sorted(name for name in names if name.startswith('-')))}\n"
    for name in app:
        if not name.startswith("-"):
            yield from command_options(app[name], f"{words} {name}")


def test_the_commands_and_their_options_are_unchanged() -> None:
    assert_matches_golden("command_types.txt", "".join(sorted(command_options(build_app(), "trimaran"))))
