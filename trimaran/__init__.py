"""The `trimaran` program: its commands, its menu and its demo. It calls `peer/` and `cluster/`, and prints the results."""

__version__ = "0.2.0"
