"""A migration that is interrupted at any point hides the directory from earlier releases, and can be repeated."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from trimaran.errors import UsageError
from trimaran.stored_format import StoredFormat

EARLIER = StoredFormat(
    description="notebook",
    error_code="notebook-format",
    oldest=3,
    current=3,
    read_number=lambda directory: int((directory / "format").read_text()),
)
LATER = replace(EARLIER, current=5)
WRITES = 6  # Each of the two steps writes the number, its data, and the number again.


class Crash(BaseException):
    pass


def migrate(directory: Path, writes_left: int) -> None:
    def write(name: str, text: str) -> None:
        nonlocal writes_left
        if not writes_left:
            raise Crash
        writes_left -= 1
        (directory / name).write_text(text)

    steps = {
        4: lambda _: write("four", (directory / "three").read_text() + "4"),
        5: lambda _: write("five", (directory / "four").read_text() + "5"),
    }
    LATER.migrate(directory, steps, lambda _, number: write("format", str(number)))


@pytest.mark.parametrize("writes", range(1, WRITES))
def test_an_interrupted_migration_is_completed(tmp_path: Path, writes: int) -> None:
    (tmp_path / "format").write_text("3")
    (tmp_path / "three").write_text("3")
    with pytest.raises(Crash):
        migrate(tmp_path, writes)
    with pytest.raises(UsageError, match="upgrade Trimaran"):
        EARLIER.check(tmp_path)
    migrate(tmp_path, WRITES)
    assert ((tmp_path / "format").read_text(), (tmp_path / "five").read_text()) == ("5", "345")
    migrate(tmp_path, writes_left=0)  # A directory of the current format needs no step.
