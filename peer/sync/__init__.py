"""The sync engine, which serves `get`, `share` and all sync modes.

ARCHITECTURE.md describes its stages, and `SyncEngine` connects them. Components are not thread-safe, and must be
called on the event loop. A function whose docstring says "Blocks" runs in a worker thread instead.
"""
