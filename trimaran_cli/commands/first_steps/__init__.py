"""The commands that set up a device: `start`, `stop` and `join`."""
