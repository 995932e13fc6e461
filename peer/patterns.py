"""Patterns for files, written as in `.gitignore`: which files of a folder a command leaves out, or takes.

The scanner (`storage/scanner.py`) uses them to leave files out of a share, and a download to take only some files. The
library `pathspec` matches them. The lists below say what programs leave behind in folders, and which names secrets have.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pathspec import GitIgnoreSpec

from trimaran.errors import TrimaranError, UsageError

PATTERNS_MAX: Final = 1_000
PATTERN_CHARS_MAX: Final = 1_024

# What editors and systems leave behind. `share` leaves these files out; "!NAME" takes one of them again.
LEFT_BEHIND: Final = (
    ".DS_Store",
    ".directory",
    "Thumbs.db",
    "desktop.ini",
    "._*",
    "Icon[\r]",
    ".Spotlight-V100/",
    ".Trashes/",
    ".fseventsd/",
    "ehthumbs.db",
    "$RECYCLE.BIN/",
    "System Volume Information/",
    ".Trash-*/",
    ".nfs*",
    ".fuse_hidden*",
    ".~lock.*#",
    "~$*",
    "*.swp",
    "*.swo",
    "*~",
    ".#*",
    "\\#*#",
)

# Names of files with passwords or keys.
SECRETS: Final = (
    ".env",
    ".env.*",
    "!.env.example",
    "!.env.sample",
    "!.env.template",
    ".ssh/",
    ".gnupg/",
    ".aws/",
    ".azure/",
    ".kube/",
    ".docker/",
    ".password-store/",
    ".git/",
    ".git-credentials",
    ".netrc",
    ".pgpass",
    ".my.cnf",
    ".npmrc",
    ".pypirc",
    ".htpasswd",
    ".vault-token",
    ".*_history",
    "id_rsa",
    "id_dsa",
    "id_ecdsa",
    "id_ed25519",
    "*.p12",
    "*.pfx",
    "*.kdbx",
)


class Patterns:
    """A list of patterns. As in `.gitignore`, the last pattern that matches decides, and "!" in front takes a match
    back."""

    def __init__(self, patterns: Sequence[str]) -> None:
        """Raises TrimaranError for a pattern that cannot be understood."""
        if len(patterns) > PATTERNS_MAX or any(len(each) > PATTERN_CHARS_MAX for each in patterns):
            raise _bad_pattern("There are too many patterns, or one is too long.")
        try:
            self._spec = GitIgnoreSpec.from_lines(patterns)
        except ValueError as error:
            raise _bad_pattern(f"A pattern cannot be understood: {error}.") from error

    def match(self, path: str, *, is_folder: bool = False) -> bool:
        """Whether a path matches, relative to the shared folder."""
        return self._spec.match_file(f"{path}/" if is_folder else path)


def _bad_pattern(message: str) -> TrimaranError:
    return UsageError(message, code="usage", hint="Write patterns as in a .gitignore file, like '*.tmp'.")
