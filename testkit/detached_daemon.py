"""The entry point of an on-demand daemon that is forked instead of spawned, which saves the start of an interpreter."""

from __future__ import annotations

import os
from typing import NoReturn

from peer.daemon import on_demand


def main() -> NoReturn:
    if os.fork():  # The parent exits at once, because the daemon must not be a child of the command.
        os._exit(0)
    on_demand.main()
