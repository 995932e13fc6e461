"""Keeps secrets, and the bytes of strangers, out of logs.

Our own messages name no secret, but the errors of libraries quote their input. So every log and crash log passes through
`without_secrets`, and every HTTP server gives aiohttp the logger that `server_log` returns.
"""

from __future__ import annotations

import logging
import re
import traceback
from typing import Final

SERVER_ERROR_SECONDS: Final = 10.0  # at least, between two errors in the log of one server
_SECRET: Final = re.compile(
    r"""
      \beyJ[\w.-]{16,}                                      # a session or a token
    | -----BEGIN[A-Z ]*PRIVATE[ ]KEY-----[^-]*
    | (?P<before>
          /s/ | /announce/                                  # a guest link
        | Bearer[ ]                                         # the page's token
        | /\w{0,16}\#                                       # a group link, a tracker link, the page's code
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


def server_log(name: str) -> logging.Logger:
    """Return the logger for one aiohttp server. It never quotes a request, and callers cannot flood it."""
    logger = logging.getLogger(f"{name}.requests")
    logger.filters[:] = [_OwnErrorsOnly()]
    return logger


class _OwnErrorsOnly(logging.Filter):
    """Drops what the caller is to blame for. Of other errors it keeps the type and the place, but not the message."""

    _logged_at = float("-inf")

    def filter(self, record: logging.LogRecord) -> bool:
        # Imported here, because commands that serve nothing start faster without aiohttp.
        from aiohttp.http_exceptions import HttpProcessingError
        from aiohttp.web import RequestPayloadError

        error = record.exc_info[1] if record.exc_info else None
        if error is None or isinstance(error, HttpProcessingError | RequestPayloadError | ConnectionError):
            return False
        if abs(record.created - self._logged_at) < SERVER_ERROR_SECONDS:
            return False
        self._logged_at = record.created
        record.msg, record.exc_info = "a request failed with %s\n%s", None
        record.args = type(error).__name__, "".join(traceback.format_tb(error.__traceback__))
        return True
