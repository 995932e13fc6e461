"""zstd compression (RFC 8878) for manifests, and for pieces sent over a slow link."""

from __future__ import annotations

from collections.abc import Iterable
from compression import zstd
from typing import Final

_LEVEL: Final = 3
_WINDOW_LOG_MAX: Final = 23  # A frame may require up to 8 MiB of memory. `_LEVEL` needs 2 MiB.
_SAMPLE_BYTES: Final = 4 << 10
_SAMPLES: Final = 4
_DELTA_LEVEL: Final = 1  # Against a base, higher levels are slower and no smaller.
_BASE_BYTES_MIN: Final = 8  # zstd rejects a shorter prefix, so such a base is not used.


class DecompressionError(ValueError):
    """The input is not exactly one zstd frame, or it expands beyond the limit."""


def compress(data: bytes | bytearray | memoryview) -> bytes:
    return zstd.compress(data, _LEVEL)


def _as_prefix(base: bytes) -> tuple[zstd.ZstdDict, int] | None:
    return zstd.ZstdDict(base, is_raw=True).as_prefix if len(base) >= _BASE_BYTES_MIN else None


def compress_against(data: memoryview, base: Iterable[memoryview]) -> bytes:
    """Return a frame that refers to the concatenated `base`, which `decompress` then needs too."""
    joined, names = b"".join(base), zstd.CompressionParameter
    options: dict[int, int] = {
        names.compression_level: _DELTA_LEVEL,
        names.window_log: _WINDOW_LOG_MAX,
        # zstd silently uses only the end of a prefix: 8 bytes for each entry of this table.
        names.hash_log: max(16, len(joined).bit_length() - 3),
    }
    return zstd.compress(data, options=options, zstd_dict=_as_prefix(joined))


def decompress(
    frame: bytes | memoryview, bytes_max: int, base: Iterable[memoryview] = (), *, is_prefix: bool = False
) -> bytes:
    """Decompress one untrusted frame to at most `bytes_max` bytes. Raises DecompressionError.

    With `is_prefix`, the frame may be cut off, and its complete blocks are returned.
    """
    decompressor = zstd.ZstdDecompressor(
        _as_prefix(b"".join(base)), {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG_MAX}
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


def estimated_ratio(data: memoryview) -> float:
    """Estimate from a few samples to which part of its size `data` compresses."""
    step = max(_SAMPLE_BYTES, len(data) // _SAMPLES)
    sample = b"".join(data[start : start + _SAMPLE_BYTES] for start in range(0, len(data), step))
    return len(zstd.compress(sample, 1)) / len(sample)


def may_shrink(data: memoryview) -> bool:
    """Whether `data` seems worth compressing. Video and archives are not."""
    return estimated_ratio(data) < 0.95
