"""Ignore files as people spell and save them."""

from __future__ import annotations

import codecs
import random
import unicodedata
from pathlib import Path
from typing import Final

ENCODINGS: Final = ("utf-8", "utf-8", "utf-8-sig", "utf-16", "cp1252")


def spell(rng: random.Random, rule: str, directory: Path) -> str:
    """Return a line that is meant as `rule`, which is a path or a pattern below the ignore file's `directory`."""
    return rng.choice(
        (
            rule,
            f"/{rule}",
            f"./{rule}",
            f"{directory}/{rule}",
            f'"{rule}"',
            f"  {rule}",
            f"{rule}  # not for the team",
            rule.upper(),
            rule.replace("/", "\\"),
            unicodedata.normalize("NFD", rule),
        )
    )


def read_lines(path: Path) -> list[str]:
    """Return the rules of a file, as an editor would show them. A missing file has none."""
    data = path.read_bytes() if path.exists() else b""
    try:
        text = data.decode("utf-16" if data.startswith(codecs.BOM_UTF16_LE) else "utf-8-sig")
    except UnicodeDecodeError:
        text = data.decode("cp1252")
    return [line for line in text.splitlines() if not line.startswith("#")]


def choose_format(rng: random.Random, lines: list[str]) -> tuple[str, str]:
    """Return the text of a file with these lines, and an encoding that can represent it."""
    ending, encoding = rng.choice(("\n", "\r\n")), rng.choice(ENCODINGS)
    text = "".join(line + ending for line in lines)
    if text.encode(encoding, errors="replace").decode(encoding) != text:
        encoding = "utf-8"
    return text, encoding
