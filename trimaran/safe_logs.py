"""Redaction of secrets in logs.

Trimaran's own messages contain no secrets, but exceptions from libraries may quote their input. All logs and
crash reports therefore pass through `redact_secrets`.
"""

from __future__ import annotations

import logging
import re
from typing import Final

_SECRET: Final = re.compile(
    r"""
      \beyJ[\w.-]{16,}                                      # a token
    | -----BEGIN[A-Z ]*PRIVATE[ ]KEY----- (?: \\[rn] | [\sA-Za-z0-9+/=] )*  # a key, which may be quoted
    | (?<=://) [^\s/]{1,1024} (?=@)                         # the user and the password in a URL
    | (?<=/s/) [\w-]{22,}                                   # a public link
    | (?P<before>
          Bearer[ ]                                         # the web UI's token
        | /\#                                               # the web UI's login code
        | trimaran-\w{1,16}:                                # an invite or an access key
        | trimaran:[^\s/]{0,1024}/                          # a send link
      ) [^\s'"]{16,}
    """,
    re.VERBOSE,
)


def redact_secrets(text: str) -> str:
    """Replace recognizable secrets with `[secret]`. Passwords have no fixed format, so they are not redacted."""
    return _SECRET.sub(r"\g<before>[secret]", text)


class SafeFormatter(logging.Formatter):
    """A log formatter that redacts secrets, including those in tracebacks."""

    def format(self, record: logging.LogRecord) -> str:
        return redact_secrets(super().format(record))
