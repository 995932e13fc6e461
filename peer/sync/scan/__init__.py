"""Finds local changes: `Watcher` receives events, `Scanner` schedules scans, and `Comparison` performs one."""
