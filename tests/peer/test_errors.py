"""The translation of tracker errors into messages for users."""

from __future__ import annotations

import pytest

from cluster.api import problems
from cluster.api.types import Problem
from cluster.client.errors import ApiProblem, TrackerError, UnknownOutcome
from peer.errors import translate_tracker_error
from trimaran.errors import Exit


def problem(
    kind: problems.ProblemType, hint: str = "", retry_after_seconds: float | None = None
) -> ApiProblem:
    return ApiProblem(
        Problem(
            type=kind.type,
            title=kind.title,
            status=kind.status,
            detail="the detail",
            outcome=kind.outcome,
            hint=hint or kind.advice,
            code=kind.code,
            retry_after_seconds=retry_after_seconds,
        )
    )


@pytest.mark.parametrize("kind", problems.KINDS.values(), ids=lambda kind: kind.code)
def test_messages_do_not_mention_http_headers_or_fields(kind: problems.ProblemType) -> None:
    told = translate_tracker_error(problem(kind))
    assert told.message == "The detail."
    assert told.outcome == kind.outcome
    assert told.exit_code is not Exit.DONE
    if kind not in (problems.METHOD_NOT_ALLOWED, problems.REQUEST_MISMATCH, problems.UNSUPPORTED_MEDIA_TYPE):
        for word in ("Idempotency-Key", "retry_after_seconds", "openapi", "header", "field"):
            assert word not in told.hint, kind.code


@pytest.mark.parametrize(
    ("error", "exit_code", "hint"),
    [
        (
            UnknownOutcome("the trackers could not say", idempotency_key="k", hint="about keys"),
            Exit.CLUSTER_UNAVAILABLE,
            "Run the same command again: it will not be applied twice.",
        ),
        (
            UnknownOutcome("the trackers could not say", hint="look before trying again"),
            Exit.CLUSTER_UNAVAILABLE,
            "Look before trying again.",
        ),
        (
            problem(problems.RATE_LIMITED, retry_after_seconds=41.6),
            Exit.DENIED,
            "Wait 42 seconds, then try again.",
        ),
        (problem(problems.INVALID, "Choose another name."), Exit.USAGE, "Choose another name."),
    ],
)
def test_hints_name_the_next_step(error: TrackerError, exit_code: Exit, hint: str) -> None:
    told = translate_tracker_error(error)
    assert (told.exit_code, told.hint) == (exit_code, hint)
    assert told.message.endswith(".")
