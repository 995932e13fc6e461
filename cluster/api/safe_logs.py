"""Keeps secrets out of logs.

Our own messages name no secret, but the errors of libraries quote their input. So every log and crash log passes through
`without_secrets`.
"""

from __future__ import annotations

import logging
import re
from typing import Final

_SECRET: Final = re.compile(
    r"""
      \beyJ[\w.-]{16,}                                      # a session or a token
    | -----BEGIN[A-Z ]*PRIVATE[ ]KEY-----[^-]*
    | (?P<before>
          /s/                                               # a guest link
        | Bearer[ ]                                         # the page's token
        | /\#                                               # the web UI's sign-in code
        | trimaran-\w{1,16}:                                # a link to a group, for a tracker or for a computer
        | trimaran:[^\s/]{0,1024}/                          # a file link
      ) [^\s'"]{16,}
    """,
    re.VERBOSE,
)


def without_secrets(text: str) -> str:
    """Replace the secrets that can be known by their form. A password has no such form."""
    return _SECRET.sub(r"\g<before>[secret]", text)


class SafeFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return without_secrets(super().format(record))
