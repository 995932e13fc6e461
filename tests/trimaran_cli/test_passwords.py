"""Questions on a real terminal: a password is not shown, and signals end the waiting for it."""

from __future__ import annotations

import os
import pty
import signal
import sys

import pytest

from testkit.processes import wait_until_blocked

ASKING = "import asyncio\nfrom trimaran_cli.commands.passwords import type_password\nasync def ask(): print(repr(type_password('Unseen: ')))\nasyncio.run(ask())"


@pytest.mark.parametrize("how", [None, signal.SIGINT, signal.SIGTERM])
def test_a_typed_password_is_not_shown_and_signals_end_the_question(how: int | None) -> None:
    pid, descriptor = pty.fork()
    if pid == 0:
        os.execv(sys.executable, [sys.executable, "-c", ASKING])
    shown = b""
    while b"Unseen: " not in shown:
        shown += os.read(descriptor, 65536)
    wait_until_blocked(pid)
    if how is None:
        os.write(descriptor, b"hush\n")
    else:
        os.kill(pid, how)
    try:
        while part := os.read(descriptor, 65536):
            shown += part
    except OSError:
        pass  # EIO: the other side is gone
    os.close(descriptor)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert shown.count(b"hush") == (how is None), shown
    assert (code == 0) is (how is None)
