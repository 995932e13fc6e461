"""The exceptions to catch when decoding untrusted JSON or MessagePack with msgspec."""

from typing import Final

import msgspec

# msgspec skips unknown fields recursively, so even a flat type raises RecursionError for deeply nested input.
DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
