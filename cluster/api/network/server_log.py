"""Keeps the bytes of strangers out of logs. Every HTTP server gives aiohttp the logger that `server_log` returns."""

from __future__ import annotations

import logging
import traceback
from typing import Final

from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.web import RequestPayloadError

SERVER_ERROR_SECONDS: Final = 10.0  # at least, between two errors in the log of one server


def server_log(name: str) -> logging.Logger:
    """Return the logger for one aiohttp server. It never quotes a request, and callers cannot flood it."""
    logger = logging.getLogger(f"{name}.requests")
    logger.filters[:] = [_OwnErrorsOnly()]
    return logger


class _OwnErrorsOnly(logging.Filter):
    """Drops what the caller is to blame for. Of other errors it keeps the type and the place, but not the message."""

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
