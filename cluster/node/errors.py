from __future__ import annotations


class ConfigError(Exception):
    """A setting is missing or invalid. `field` names the setting, and the message names its source."""

    def __init__(self, message: str, *, field: str = "") -> None:
        super().__init__(message)
        self.field = field


class NodeError(Exception):
    """The node cannot start, or had to stop."""


class NodeConflictError(NodeError):
    """The data folder, a port or another resource is in use or in the wrong state.

    `hint` gives the next step.
    """

    def __init__(self, message: str, *, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


class StorageError(NodeError):
    """The node cannot start, because its Raft log or its disk is damaged. A restart does not help."""


class SnapshotError(NodeError):
    """A saved snapshot is missing, damaged or unreadable."""
