from __future__ import annotations

import pytest

from trimaran.daemon.connection import Connection


@pytest.fixture(autouse=True)
def without_wait_notes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the commands that run in the test process from saying what they wait for, which depends on the machine.

    The tests of those notes run the commands in processes of their own.
    """
    monkeypatch.setattr("trimaran_cli.client.Connection", lambda options, on_wait: Connection(options))
