"""Authentication: passwords, sessions, and the keys that sign sessions and tokens."""
