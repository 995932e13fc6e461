"""The event streams of a node: their delivery, and their history."""
