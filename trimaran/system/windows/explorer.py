"""A program that opens a URL in the browser (`open URL`), or shows an entry in File Explorer (`select PATH`).

`explorer.exe /select,PATH` is avoided, because it would read a comma in a name, which a member has chosen, as the start
of another argument.
"""

from __future__ import annotations

import ctypes
import os
import sys

assert sys.platform == "win32"

from ctypes.wintypes import DWORD, LONG, LPCWSTR, LPVOID

from trimaran.system.windows import native


def _select(path: str) -> bool:
    native.declare("ole32", "CoInitialize", LONG, LPVOID)(None)
    parse = native.declare("shell32", "SHParseDisplayName", LONG, LPCWSTR, LPVOID, LPVOID, DWORD, LPVOID)
    show = native.declare("shell32", "SHOpenFolderAndSelectItems", LONG, LPVOID, DWORD, LPVOID, DWORD)
    item = LPVOID()
    return bool(parse(path, None, ctypes.byref(item), 0, None) >= 0 and show(item, 0, None, 0) >= 0)


if __name__ == "__main__":
    action, target = sys.argv[1:]
    if action == "open":
        os.startfile(target)  # noqa: S606 - the URL of the daemon's own web UI
    elif not _select(target):
        sys.exit(1)
