"""The `@handler` registry, which maps routes to handler functions, and the default handler for commands.

Every handler has the signature `(service, request, operation)`. A handler is registered only once its module
has been imported.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, get_args, get_type_hints

import msgspec
from aiohttp import web

from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.schema.operations import ApiResponse

Handler = Callable[[Service, Request, Any], Awaitable[ApiResponse | web.StreamResponse]]

HANDLERS: Final[dict[str, Handler]] = {}  # Keyed by route name.


def handler[HandlerT: Handler](function: HandlerT) -> HandlerT:
    """Register a function for the operation type, or union of types, that annotates its third parameter.

    The dispatcher calls the function after the checks that the route declares have passed. The function may
    raise `ProblemError` or `RuleError`.
    """
    _service, _request, annotation, response_type = get_type_hints(function).values()
    for operation in get_args(annotation) or [annotation]:
        route = operation.route
        assert route.response_type in (None, response_type), (
            f"the handler of {route.name} returns the wrong type"
        )
        HANDLERS[route.name] = function
    return function


async def execute_command(service: Service, request: Request, command: Any) -> Any:
    """Propose a command unchanged, and convert its result to the route's response type."""
    # `writes` means that the request has an Idempotency-Key. Other commands must be safe to repeat.
    write = service.write if request.route.writes else service.write_for
    outcome = await write(request, command)
    return msgspec.convert(
        (outcome.value or {}) | {"revision": outcome.revision}, request.route.response_type
    )
