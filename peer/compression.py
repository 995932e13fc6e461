"""Compression with zstd (RFC 8878), for manifests and for pieces on a slow link."""

from __future__ import annotations

import sys
from typing import Final

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

_LEVEL: Final = 3
_WINDOW_LOG_MAX: Final = 23  # a frame may demand 8 MiB of memory; this level needs 2 MiB
_SAMPLE_BYTES: Final = 4 << 10
_SAMPLES: Final = 4


class DecompressionError(ValueError):
    """The bytes are not one whole frame, or it is larger than allowed."""


def compress(data: bytes | bytearray | memoryview) -> bytes:
    return zstd.compress(data, _LEVEL)


def decompress(frame: bytes | memoryview, bytes_max: int) -> bytes:
    """Return the content of one frame, which may be an attack. Raises DecompressionError."""
    decompressor = zstd.ZstdDecompressor(
        options={zstd.DecompressionParameter.window_log_max: _WINDOW_LOG_MAX}
    )
    try:
        data = decompressor.decompress(frame, bytes_max + 1)
    except zstd.ZstdError as error:
        raise DecompressionError(f"not a zstd frame: {error}") from None
    if len(data) > bytes_max:
        raise DecompressionError(f"a zstd frame of more than {bytes_max} bytes")
    if not decompressor.eof or decompressor.unused_data:
        raise DecompressionError("not one whole zstd frame")
    return data


def may_shrink(data: memoryview) -> bool:
    """Try a few samples. Video and archives do not shrink, and compressing all of them would only cost time."""
    step = max(_SAMPLE_BYTES, len(data) // _SAMPLES)
    sample = b"".join(data[start : start + _SAMPLE_BYTES] for start in range(0, len(data), step))
    return len(zstd.compress(sample, 1)) < 0.95 * len(sample)
