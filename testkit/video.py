"""Builds a valid, seekable WebM video of any size without a video encoder."""

from __future__ import annotations

import os
import struct
from collections.abc import Sequence

WIDTH, HEIGHT = 320, 180


def key_frame(webp: bytes) -> bytes:
    """Extract the VP8 key frame from a lossy WebP file (RFC 9649, section 2.5)."""
    offset = 12
    while True:
        kind, size_bytes = struct.unpack_from("<4sI", webp, offset)
        if kind == b"VP8 ":
            return webp[offset + 8 : offset + 8 + size_bytes]
        offset += 8 + size_bytes + size_bytes % 2


def webm(frames: Sequence[bytes], frame_bytes: int) -> bytes:
    """Return a video with one key frame per second, in the Matroska format (RFC 9559).

    Each frame is padded to `frame_bytes` with random bytes, which decoders ignore, so that no chunks are
    duplicates.
    """
    header = _element("1A45DFA3", _element("4282", b"webm"), _number("4287", 2), _number("4285", 2))
    info = _element(
        "1549A966", _number("2AD7B1", 1_000_000), _element("4489", struct.pack(">d", 1000 * len(frames)))
    )
    size = _element("E0", _number("B0", WIDTH), _number("BA", HEIGHT))
    track = _element(
        "AE", _number("D7", 1), _number("73C5", 1), _number("83", 1), _element("86", b"V_VP8"), size
    )
    head = info + _element("1654AE6B", track)
    clusters = [
        _element(
            "1F43B675",
            _number("E7", 1000 * second),
            _element("A3", b"\x81\x00\x00\x80", frame, os.urandom(frame_bytes - len(frame))),
        )
        for second, frame in enumerate(frames)
    ]

    def cues(first_cluster_offset: int) -> bytes:
        positions = (
            (
                second,
                _element(
                    "B7", _number("F7", 1), _number("F1", first_cluster_offset + second * len(clusters[0]))
                ),
            )
            for second in range(len(frames))
        )
        return _element(
            "1C53BB6B",
            *(_element("BB", _number("B3", 1000 * second), position) for second, position in positions),
        )

    return header + _element("18538067", head, cues(len(head) + len(cues(0))), *clusters)


def _element(name: str, *parts: bytes) -> bytes:
    """Encode an EBML element. `name` is the element id in hex, and the size always takes eight bytes."""
    return b"".join([bytes.fromhex(name), (1 << 56 | sum(map(len, parts))).to_bytes(8), *parts])


def _number(name: str, value: int) -> bytes:
    return _element(name, value.to_bytes(8))
