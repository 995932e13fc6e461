"""Generates the tracker's OpenAPI 3.1 document from the route table. Trackers serve it at `/openapi.json`."""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.api import types as t
from cluster.api.routes import ROUTES
from state_machine.schema.fields import TagName
from state_machine.schema.invites import UserInviteType
from state_machine.schema.names import UUID7_PATTERN
from state_machine.schema.operations import Access, Route

_REF = "#/components/schemas/{name}"
# The type of each path parameter, by its name in any route. Other names are documented as plain strings.
_PATH_TYPES: dict[str, Any] = {
    "tag": TagName,
    "group": t.GroupName,
    "user": t.UserName,
    "name": t.FileName,
    "peer_id": t.PeerId,
    "id": t.NodeId,
    "version": t.Version,
}

_SECURITY: dict[Access, list[dict[str, list[str]]]] = {
    Access.OPEN: [],
    Access.LOGIN: [{"login": []}],
    Access.OPERATOR: [{"operator": []}],
    Access.INVITE: [],  # The secret is in the body, for which OpenAPI has no security scheme.
}


def openapi_document(version: str) -> dict[str, Any]:
    """Return the OpenAPI document as JSON-compatible data. `version` is the Trimaran version."""
    bodies = [route.body for route in ROUTES if route.body is not None]
    responses = [route.response_type for route in ROUTES if route.response_type is not None]
    types: list[Any] = list(dict.fromkeys([*bodies, *responses, t.Problem, t.WatchMessage, t.RelayMessage]))
    schemas, components = msgspec.json.schema_components(types, ref_template=_REF)
    references = dict(zip(types, schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in ROUTES:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, references)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Trimaran tracker",
            "description": "Write integers without a fraction: 1, not 1.0.",
            "version": version,
            "license": {"name": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                "login": {"type": "mutualTLS"},
                "operator": {"type": "mutualTLS"},
            },
        },
    }


def _operation(route: Route, references: dict[type, dict[str, Any]]) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.summary,
        "description": route.description,
        "security": _SECURITY[route.access],
        "parameters": _parameters(route),
        "responses": {
            "200": _success(route, references),
            "default": {
                "description": "A problem document (RFC 9457)",
                "content": {"application/problem+json": {"schema": references[t.Problem]}},
            },
        },
    }
    if route is t.Ready.route:
        operation["responses"]["503"] = {
            "description": "Why the node is not ready",
            "content": {"text/plain": {}},
        }
    if route.body is not None:
        operation["requestBody"] = {
            "required": True,
            "content": {"application/json": {"schema": references[route.body]}},
        }
    return operation


def _success(route: Route, references: dict[type, dict[str, Any]]) -> dict[str, Any]:
    media_type = route.media_type if route.response_type is None else "application/json"
    message = route.response_type or route.stream_of
    content = {} if message is None else {"schema": references[message]}
    return {"description": route.summary, "content": {media_type: content}}


def query_parameters(route: Route) -> list[tuple[str, dict[str, Any], str]]:
    """Return (name, JSON schema, description) for each query parameter of the route.

    Every query parameter must be annotated with `Meta(description=...)`, or this raises `KeyError`.
    """
    _, components = msgspec.json.schema_components([route.query_type])
    parameters = []
    for name, schema in components[route.query_type.__name__]["properties"].items():
        description = schema.pop("description")
        is_optional = "anyOf" in schema  # The type is `X | None`.
        # A query string cannot express null, so an optional parameter is documented as X. "string" is only a
        # fallback for a schema without a `type`, such as that of a `Literal`.
        value_schema = schema["anyOf"][0] if is_optional else {"type": "string"} | schema
        parameters.append((name, value_schema, description))
    return parameters


def _path_schema(route: Route, name: str) -> dict[str, Any]:
    if name == "invite_type":  # Users and operators manage different types.
        allowed = t.ClusterInviteType if route.access is Access.OPERATOR else UserInviteType
        return {"type": "string"} | msgspec.json.schema(allowed)
    return msgspec.json.schema(_PATH_TYPES.get(name, str))


def _parameters(route: Route) -> list[dict[str, Any]]:
    parameters: list[dict[str, Any]] = [
        {
            "name": name,
            "in": "path",
            "required": True,
            "schema": _path_schema(route, name),
        }
        for name in route.path_type.__struct_fields__
    ]
    parameters += [
        {"name": name, "in": "query", "required": False, "schema": schema, "description": description}
        for name, schema, description in query_parameters(route)
    ]
    if route.writes:
        parameters.append(
            {
                "name": "Idempotency-Key",
                "in": "header",
                "required": True,
                "schema": {"type": "string", "pattern": f"^{UUID7_PATTERN}$"},
                "description": "A UUIDv7, unique to each request and reused for its retries",
            }
        )
    return parameters
