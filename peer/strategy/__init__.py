"""Download and upload policy, without I/O: piece selection, peer selection, upload slots and rate limits."""
