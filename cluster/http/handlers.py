"""The registry of handlers, and the default handler of commands."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar, get_args, get_type_hints

import msgspec
from aiohttp import web

from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.operations import Answer

Handler = Callable[[Service, Request, Any], Awaitable[Answer | web.StreamResponse]]
_Handler = TypeVar("_Handler", bound=Handler)

HANDLERS: Final[dict[str, Handler]] = {}  # by the name of the route


def handler(function: _Handler) -> _Handler:
    """Register a function as the handler of the operations that annotate its third parameter.

    It is called when the caller has passed the checks that the route declares. It may raise `ProblemError` or `RuleError`.
    """
    _service, _request, annotation, answer = get_type_hints(function).values()
    for operation in get_args(annotation) or [annotation]:
        route = operation.route
        assert route.answer in (None, answer), f"the handler of {route.name} returns the wrong type"
        HANDLERS[route.name] = function
    return function


async def execute_command(service: Service, request: Request, command: Any) -> Any:
    """Write a command to the log. Return the route's response, with those fields that the rule has returned."""
    write = service.write if request.route.writes else service.write_for
    outcome = await write(request, command)
    return msgspec.convert((outcome.value or {}) | {"revision": outcome.revision}, request.route.answer)
