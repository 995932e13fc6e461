"""Control of the terminal on stdin."""

import sys


def discard_unread_input() -> None:
    """Discard what has been typed or pasted, but not read yet. Stdin must be a terminal."""
    if sys.platform == "win32":
        import msvcrt  # noqa: PLC0415

        while msvcrt.kbhit():
            msvcrt.getwch()
    else:
        import termios  # noqa: PLC0415

        termios.tcflush(sys.stdin, termios.TCIFLUSH)
