"""Finds local changes: `Watcher` receives events, `Scanner` schedules scans, and `Comparison` performs one.

Each scan also updates the `Watches` of the directories that it visits.
"""
