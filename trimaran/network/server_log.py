"""A logger for aiohttp servers that keeps untrusted request data out of the log. Every HTTP server uses it."""

from __future__ import annotations

import logging
import traceback
from typing import Final

from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.web import RequestPayloadError

SERVER_ERROR_SECONDS: Final = 10.0  # The minimum interval between two logged errors of one server.


def server_log(name: str) -> logging.Logger:
    """Return a rate-limited logger for one aiohttp server. The logger never quotes a request."""
    logger = logging.getLogger(f"{name}.requests")
    logger.filters[:] = [_OwnErrorsOnly()]
    return logger


class _OwnErrorsOnly(logging.Filter):
    """Drops client errors. For server errors, logs the type and traceback but not the exception's message."""

    _logged_at = float("-inf")

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if error is None or isinstance(error, HttpProcessingError | RequestPayloadError | ConnectionError):
            return False
        if abs(record.created - self._logged_at) < SERVER_ERROR_SECONDS:
            return False
        self._logged_at = record.created
        record.msg, record.exc_info = "a request failed with %s\n%s", None
        record.args = type(error).__name__, "".join(traceback.format_tb(error.__traceback__))
        return True
