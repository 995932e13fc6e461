"""Turns off fsync in this process, for tests that cut no power.

A scenario with two daemons syncs about 200 times, and waits several milliseconds each time. What a process has written
survives its crash without that. Other processes still sync, and a test can still record or fail the calls.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock


def _check_descriptor(descriptor: int) -> None:
    """Fail for a closed descriptor, as fsync does."""
    os.fstat(descriptor)


class _UnsyncedDatabase(sqlite3.Connection):
    def execute(self, statement: str, parameters: Any = (), /) -> sqlite3.Cursor:
        if statement == "PRAGMA synchronous=FULL":
            statement = "PRAGMA synchronous=OFF"
        return super().execute(statement, parameters)


@contextmanager
def without_fsync() -> Iterator[None]:
    with (
        mock.patch.multiple(os, fsync=_check_descriptor, fdatasync=_check_descriptor, create=True),
        mock.patch.object(sqlite3, "connect", partial(sqlite3.connect, factory=_UnsyncedDatabase)),
    ):
        yield
