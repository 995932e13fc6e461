"""Encodes and decodes bencode (BEP 3), for torrent files and DHT messages.

Import these functions from here and not from fastbencode. On a Python version for which fastbencode has no
wheel, such as 3.14 on Linux, it falls back to pure Python and prints a warning on import. The fallback is fast enough for
these small messages, and the user has nothing to fix.
"""

import warnings

with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "failed to load compiled extension", module="fastbencode")
    from fastbencode import bdecode, bencode

__all__ = ["bdecode", "bencode"]
