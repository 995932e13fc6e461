"""zstd compression (RFC 8878) for manifests, and for pieces sent over a slow link."""

from __future__ import annotations

from compression import zstd
from typing import Final

_LEVEL: Final = 3
_WINDOW_LOG_MAX: Final = 23  # A frame may require up to 8 MiB of memory. `_LEVEL` needs 2 MiB.
_SAMPLE_BYTES: Final = 4 << 10
_SAMPLES: Final = 4


class DecompressionError(ValueError):
    """The input is not exactly one zstd frame, or it expands beyond the limit."""


def compress(data: bytes | bytearray | memoryview) -> bytes:
    return zstd.compress(data, _LEVEL)


def decompress(frame: bytes | memoryview, bytes_max: int, *, is_prefix: bool = False) -> bytes:
    """Decompress one untrusted frame to at most `bytes_max` bytes. Raises DecompressionError.

    With `is_prefix`, the frame may be cut off, and its complete blocks are returned.
    """
    decompressor = zstd.ZstdDecompressor(
        options={zstd.DecompressionParameter.window_log_max: _WINDOW_LOG_MAX}
    )
    try:
        data = decompressor.decompress(frame, bytes_max + 1)
    except zstd.ZstdError as error:
        raise DecompressionError(f"not a zstd frame: {error}") from None
    if len(data) > bytes_max:
        raise DecompressionError(f"a zstd frame of more than {bytes_max} bytes")
    if not (decompressor.eof or is_prefix) or decompressor.unused_data:
        raise DecompressionError("not one whole zstd frame")
    return data


def may_shrink(data: memoryview) -> bool:
    """Estimate from a few samples whether `data` is worth compressing. Video and archives are not."""
    step = max(_SAMPLE_BYTES, len(data) // _SAMPLES)
    sample = b"".join(data[start : start + _SAMPLE_BYTES] for start in range(0, len(data), step))
    return len(zstd.compress(sample, 1)) < 0.95 * len(sample)
