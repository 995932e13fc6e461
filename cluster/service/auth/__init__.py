"""Logins, passwords and the keys that sign tokens."""
