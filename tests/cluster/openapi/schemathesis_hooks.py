"""Schemathesis hooks for the rules that the OpenAPI document cannot express.

The Schemathesis subprocess of the OpenAPI test loads this module.
"""

from __future__ import annotations

import os
import re
from itertools import cycle
from typing import Any

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData
from schemathesis.openapi.checks import RejectedPositiveData

from cluster.client.idempotency import new_idempotency_key
from state_machine.schema.names import uuid7_ms

EXISTING = {"group": "crew", "name": "film", "user": "ben", "peer_id": os.environ["PEER_ID"]}
USABLE = {
    "peer_id": EXISTING["peer_id"],
    "manifest_id": os.environ["MANIFEST_ID"],
    "addresses": ["https://127.0.0.1:9"],
    "raft": "127.0.0.1:9",
}
# These operations would delete the fixtures that the other routes need.
DELETING = {"delete_group", "leave_group", "remove_file", "delete_user"}
use_existing_names = cycle([True, True, False])


@schemathesis.hook
def before_call(context: object, case: schemathesis.Case, kwargs: dict[str, Any]) -> None:
    name = case.operation.definition.raw["operationId"]
    path = case.meta.components.get("path")
    if (path is None or path.mode.is_positive) and name not in DELETING and next(use_existing_names):
        case.path_parameters = {key: EXISTING.get(key, value) for key, value in case.path_parameters.items()}
        if name == "rename_file":  # The other routes need "film" to keep its name.
            case.path_parameters["name"] = "spare"
        if isinstance(case.body, dict) and case.meta.generation.mode.is_positive:
            case.body = {key: USABLE.get(key, value) for key, value in case.body.items()}
    # For a future revision, the tracker correctly waits and then returns 503.
    if re.fullmatch("[0-9]{1,18}", str(case.query.get("min_revision"))):
        case.query["min_revision"] = 1
    # A sync report must not name a future revision, which a schema cannot express.
    is_positive = case.meta.generation.mode.is_positive
    if is_positive and isinstance(case.body, dict) and isinstance(case.body.get("report"), dict):
        case.body = case.body | {"report": case.body["report"] | {"seen_revision": 1}}
    # An Idempotency-Key must be unique and have a current timestamp, which a schema cannot express.
    if uuid7_ms(str(case.headers.get("Idempotency-Key"))) is not None:
        case.headers["Idempotency-Key"] = new_idempotency_key()


@schemathesis.check
def every_documented_path_has_a_route(
    context: object, response: schemathesis.Response, case: schemathesis.Case
) -> None:
    """Check for missing routes, because Schemathesis takes every 404 for a missing resource."""
    if case.meta.generation.mode.is_positive and response.status_code == 404:
        assert response.json()["code"] != "no-such-route", "the document allows this path"


@schemathesis.hook
def filter_failure(
    context: object, failure: Exception, case: schemathesis.Case, response: schemathesis.Response
) -> bool:
    """Return whether a failure is a real bug. This function lists all known false positives."""
    if isinstance(failure, RejectedPositiveData):
        problem = response.json()
        return not (
            # A schema cannot describe a valid key, certificate request or address.
            problem["field"] in ("key_pem", "csr_pem", "addresses", "raft", "http")
            # A schema cannot require a normal form or count bytes. The document states both rules in prose.
            or "Unicode normal form C" in problem["detail"]
            or re.search(r"file name has \d+ bytes", problem["detail"])
            # A schema cannot express RFC 8265 or UTS 39. The document names both for new user names.
            or problem["reason"] == "user_name_deceptive"
            # JSON Schema counts 1.0 as an integer. The tracker does not, and the document says so.
            or re.search(r"Expected 'int( \| null)?', got 'float'", problem["detail"])
            # These limits depend on other fields: a size on the pieces, a lifetime on the grant, and a quota on its name.
            or problem["reason"] == "invite_lifetime_too_long"
            or "bytes cannot hold" in problem["detail"]
            or (problem["reason"], problem["field"]) == ("out_of_range", "value")
        )
    if isinstance(failure, AcceptedNegativeData):
        return not (
            # "Too large" is also a valid rejection.
            response.status_code == 413
            # One invalid name must not fail the whole announcement, so the response lists it as dropped.
            or (case.path.endswith("/announce") and response.json().get("dropped"))
        )
    return True
