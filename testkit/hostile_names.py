"""Generates names that a manifest allows, and that Windows would read as another file, a device or a path."""

from __future__ import annotations

from random import Random

_TARGETS = ("victim.txt", "escape.txt", "x")
_DEVICES = ("nul", "CON", "aux", "Prn", "com1", "LPT9", "conin$", "CONOUT$", "COM¹")


def hostile_names(random: Random, count: int) -> list[str]:
    """Return this many distinct names, of which none differs from another only in case."""

    def generate() -> str:
        target = random.choice(_TARGETS)
        return random.choice(
            [
                "..\\" * random.randint(1, 6) + target,
                random.choice(["x\\", "\\", "\\\\localhost\\c$\\", "\\\\?\\C:\\", "\\??\\C:\\"]) + target,
                random.choice("Cc") + random.choice([":", ":\\", ":..\\"]) + target,
                target + random.choice([":stream", "::$DATA", ":$I30:$INDEX_ALLOCATION"]),
                random.choice([target, "..", "."])
                + "".join(random.choices(". ", k=random.randint(0, 3)))
                + " ",
                target + "." * random.randint(1, 4),
                random.choice(_DEVICES) + random.choice(["", ".txt", " .tar.gz"]),
                random.choice(["LONGVI", "longvi", "LO3F2A"])
                + f"~{random.randint(1, 9)}"
                + random.choice(["", ".TXT"]),
                target + random.choice('<>"|?*'),
            ]
        )

    names: dict[str, str] = {}
    while len(names) < count:
        name = generate()
        names.setdefault(name.lower(), name)
    return list(names.values())
