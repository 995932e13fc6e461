"""Expected failures that only the final assertion of a test can satisfy.

A test of a known bug asserts the correct behaviour with `expect`. Any other exception, such as a failed set-up, fails
the test. The test also fails once the bug is fixed, until its `known_bug` mark is removed.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from testkit.processes import wait_until


class WrongBehaviourError(Exception):
    """The scenario ran to its end, and the outcome is wrong."""


def known_bug(reason: str) -> pytest.MarkDecorator:
    return pytest.mark.xfail(reason=reason, raises=WrongBehaviourError, strict=True)


def expect(condition: object, what: str) -> None:
    """Raise WrongBehaviourError unless the condition holds."""
    if not condition:
        raise WrongBehaviourError(f"expected that {what}")


def expect_eventually(condition: Callable[[], bool], what: str, seconds: float = 40) -> None:
    """Raise WrongBehaviourError unless the condition comes to hold within the given time."""
    try:
        wait_until(condition, seconds, what)
    except TimeoutError:
        expect(condition(), what)
