"""The commands that a synced folder runs for each version."""
