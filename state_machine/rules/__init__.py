"""The rules: one deterministic function per command, which either changes the state or rejects the command."""
