"""What Schemathesis cannot know from the document. Its process loads this file; see `test_openapi_document.py`."""

from __future__ import annotations

import os
import re
from itertools import cycle
from typing import Any

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData
from schemathesis.openapi.checks import RejectedPositiveData

from cluster.client.idempotency import new_key
from state_machine.names import uuid7_ms

EXISTING = {"group": "crew", "name": "film", "user": "ben", "peer_id": os.environ["PEER_ID"]}
USABLE = {
    "peer_id": EXISTING["peer_id"],
    "manifest_id": os.environ["MANIFEST_ID"],
    "addresses": ["https://127.0.0.1:9"],
    "raft": "127.0.0.1:9",
}
# These would take away what the other routes are tried with.
DELETING = {"delete_group", "leave_group", "remove_file", "delete_user"}
names_what_exists = cycle([True, True, False])


@schemathesis.hook
def before_call(context: object, case: schemathesis.Case, kwargs: dict[str, Any]) -> None:
    name = case.operation.definition.raw["operationId"]
    path = case.meta.components.get("path")
    if (path is None or path.mode.is_positive) and name not in DELETING and next(names_what_exists):
        case.path_parameters = {key: EXISTING.get(key, value) for key, value in case.path_parameters.items()}
        if name == "rename_file":  # The other routes need "film" under its name.
            case.path_parameters["name"] = "spare"
        if isinstance(case.body, dict) and case.meta.generation.mode.is_positive:
            case.body = {key: USABLE.get(key, value) for key, value in case.body.items()}
    # For a future revision the tracker waits, and then answers 503, as intended.
    if re.fullmatch("[0-9]{1,18}", str(case.query.get("min_revision"))):
        case.query["min_revision"] = 1
    # A key must be new and have the present time, which no schema can say.
    if uuid7_ms(str(case.headers.get("Idempotency-Key"))) is not None:
        case.headers["Idempotency-Key"] = new_key()


@schemathesis.check
def every_documented_path_has_a_route(
    context: object, response: schemathesis.Response, case: schemathesis.Case
) -> None:
    """Schemathesis takes every 404 for a name that does not exist."""
    if case.meta.generation.mode.is_positive and response.status_code == 404:
        assert response.json()["code"] != "no-such-route", "the document allows this path"


@schemathesis.hook
def filter_failure(
    context: object, failure: Exception, case: schemathesis.Case, response: schemathesis.Response
) -> bool:
    """Return whether a finding is a fault. These are all the exceptions."""
    if isinstance(failure, RejectedPositiveData):
        problem = response.json()
        return not (
            # Parsers decide what a key, a certificate request or an address is. A schema cannot.
            problem["field"] in ("key_pem", "csr_pem", "addresses", "raft", "http")
            # Nor can it ask for a normal form, or count bytes. The document says both in words.
            or "Unicode normal form C" in problem["detail"]
            or re.search(r"file name has \d+ bytes", problem["detail"])
            # JSON Schema counts 1.0 as an integer. The tracker does not, and the document says so.
            or re.search(r"Expected 'int( \| null)?', got 'float'", problem["detail"])
            # These limits depend on other fields: a size on the pieces, a lifetime on the grant, and a quota on its name.
            or problem["reason"] == "invite_lifetime_too_long"
            or "bytes cannot hold" in problem["detail"]
            or (problem["reason"], problem["field"]) == ("out_of_range", "value")
        )
    if isinstance(failure, AcceptedNegativeData):
        return not (
            # "Too large" is a refusal, too.
            response.status_code == 413
            # One wrong name must not cost a peer its other files: the answer lists the fact as dropped.
            or (case.path.endswith("/announce") and response.json().get("dropped"))
        )
    return True
