from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

pytestmark = pytest.mark.smoke
ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize("package", ["cluster", "peer", "state_machine", "trimaran", "trimaran_cli"])
def test_no_two_public_classes_of_a_package_share_a_name(package: str) -> None:
    # The modules for Windows implement the same names as those for POSIX.
    files = [file for file in (ROOT / package).rglob("*.py") if file.parent.name != "windows"]
    counts = Counter(
        name
        for file in files
        for name in re.findall(r"^class ([A-Z]\w*)", file.read_text("utf-8"), re.MULTILINE)
    )
    assert [name for name, count in counts.items() if count > 1] == []
