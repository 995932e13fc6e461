"""Fails if a model has a weight that is not finite: `python check_weights.py FOLDER`.

It reads the safetensors format: the length of a JSON header as 8 bytes, the header, and then the tensors.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np


def float_tensors(data: bytearray) -> Iterator[tuple[str, Any]]:
    """Yield the name of each float32 tensor, and a writable view of its values."""
    start = 8 + int.from_bytes(data[:8], "little")
    for name, tensor in json.loads(data[8:start]).items():
        if tensor.get("dtype") == "F32":
            first, end = tensor["data_offsets"]
            yield name, np.frombuffer(memoryview(data)[start + first : start + end], "<f4")


if __name__ == "__main__":
    for name, values in float_tensors(bytearray(Path(sys.argv[1], "model.safetensors").read_bytes())):
        if not np.isfinite(values).all():
            sys.exit(f"{name} is not finite")
