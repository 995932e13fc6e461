"""The password prompt on a real terminal: input is not echoed, and signals abort the prompt."""

from __future__ import annotations

import os
import pty
import signal
import sys

import pytest

from testkit.processes import wait_until_blocked

ASKING = "import asyncio\nfrom trimaran_cli.commands.common.passwords import type_password\nasync def ask(): print(repr(type_password('Unseen: ')))\nasyncio.run(ask())"


@pytest.mark.parametrize("how", [None, signal.SIGINT, signal.SIGTERM])
def test_password_is_not_echoed_and_signals_abort_the_prompt(how: int | None) -> None:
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
        pass  # EIO means that the child has exited.
    os.close(descriptor)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert shown.count(b"hush") == (how is None), shown
    assert (code == 0) is (how is None)
