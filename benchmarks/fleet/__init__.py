"""The fleet benchmark. `__main__.py` says what it measures."""
