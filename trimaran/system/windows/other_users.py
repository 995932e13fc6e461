"""Windows needs no change of owner, because a new file inherits the ACL of its directory."""

from __future__ import annotations

from collections.abc import Container, Iterable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path


def foreign_owner(path: Path) -> str | None:
    return None


def keeping_owner(
    path: Path, *, only_for: Container[int | None] | None = None
) -> AbstractContextManager[int | None]:
    return nullcontext()


def require_access(folder: Path, paths: Iterable[Path], *, writes: bool = False) -> None:
    pass
