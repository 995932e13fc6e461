"""Encodes and decodes bencode (BEP 3), for torrent files and DHT messages.

Import `bencode` from here and not from fastbencode. On a Python version for which fastbencode has no
wheel, such as 3.14 on Linux, it falls back to pure Python and prints a warning on import. The fallback is fast enough for
these small messages, and the user has nothing to fix.
"""

import re
import warnings
from typing import Any, Final

with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "failed to load compiled extension", module="fastbencode")
    from fastbencode import bencode

__all__ = ["bdecode", "bencode"]

_VALUE_START: Final = re.compile(rb"i(?P<integer>-?\d+)e|(?P<length>\d+):|[ld]")


def bdecode(data: bytes) -> Any:
    """Decode untrusted data. Unlike fastbencode, accept unsorted keys, which DHT nodes send. Raises `ValueError`."""
    try:
        value, end = _decode(data, 0)
    except (TypeError, RecursionError) as error:
        raise ValueError("invalid key, or nested too deeply") from error
    if end != len(data):
        raise ValueError("the value does not end with the data")
    return value


def _decode(data: bytes, offset: int) -> tuple[Any, int]:
    """Return the value at an offset, and the offset of its end."""
    start = _VALUE_START.match(data, min(offset, len(data)))
    if start is None:
        raise ValueError(f"no value at offset {offset}")
    offset = start.end()
    if start["integer"]:
        return int(start["integer"]), offset
    if start["length"]:
        end = offset + int(start["length"])
        return data[offset:end], end
    items = []
    while data[offset : offset + 1] != b"e":
        item, offset = _decode(data, offset)
        items.append(item)
    return (items if start[0] == b"l" else dict(zip(items[::2], items[1::2], strict=True))), offset + 1
