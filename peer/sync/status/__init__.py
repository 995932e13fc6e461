"""Sync status, as shown to the user and as reported to the trackers."""
