"""Fixtures for the tests that `make test-deploy` runs."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from testkit.hosts.host import Host


@pytest.fixture
def boot_host() -> Iterator[Callable[[int], Host]]:
    """A function that boots the host with a number from 1 to 3. The hosts are destroyed after the test."""
    assert "HOSTS_SANDBOX" in os.environ, "Run these tests with `make test-deploy`."
    with ExitStack() as stack:

        def boot(number: int) -> Host:
            host = Host(number)
            stack.callback(host.destroy)
            host.boot()
            return host

        yield boot
