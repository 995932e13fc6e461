"""The sync engine, which serves `get`, `share` and all sync modes.

ARCHITECTURE.md describes its stages, and `SyncEngine` connects them.
"""
