from __future__ import annotations

import os


class Descriptor(int):
    """A file descriptor that closes itself at the end of a `with` block."""

    def __enter__(self) -> int:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self)
