"""Errors of a tracker node for its operator: the message says what is wrong, where, and what to do.

The modules of this folder raise them, and `peer/verbs/errors.py` turns them into the error that a command prints.
"""

from __future__ import annotations


class ConfigError(Exception):
    """A setting is missing or wrong. `field` names it; the message names the source that it came from."""

    def __init__(self, message: str, *, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class DataFormatError(ConfigError):
    """Another version of Trimaran wrote the data directory, in a format that this version cannot read."""


class NodeError(Exception):
    """The node cannot start, or had to stop."""


class NodeConflictError(NodeError):
    """Another process uses the node's data folder or port. `hint` says what to do."""

    def __init__(self, message: str, *, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


class SnapshotError(NodeError):
    """A saved snapshot is missing, damaged or unreadable."""
