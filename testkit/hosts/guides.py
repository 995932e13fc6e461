"""Extracts the shell commands from the guides, so that tests run what readers run."""

from __future__ import annotations

import re

from testkit.processes import ROOT


def commands(page: str, heading: str, index: int = 0) -> str:
    """Return a block of shell commands below a heading of `docs/guides/PAGE.md`. Index 0 is the first block."""
    text = (ROOT / "docs/guides" / f"{page}.md").read_text(encoding="utf-8")
    (section,) = re.findall(rf"^##+ {re.escape(heading)}\n(.*?)(?=^##|\Z)", text, re.MULTILINE | re.DOTALL)
    return str(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[index])


def renamed(script: str, names: dict[str, str]) -> str:
    """Replace whole words, all at once, so that two names can swap."""
    pattern = "|".join(rf"\b{re.escape(name)}\b" for name in names)
    return re.sub(pattern, lambda found: names[found[0]], script)


def confirmed(script: str) -> str:
    """Add `--yes` to the commands that a reader would confirm on a terminal."""
    return re.sub(r"tracker restore|cluster remove", r"\g<0> --yes", script)
