"""Restarts the daemon's tasks when they fail, and notices when they stop making progress.

A *service* is a task that the daemon cannot do without, such as the file watcher. A `Supervisor` starts services, and
restarts them with backoff. The daemon's one `Watchdog` samples them, and also finite operations such as a sync step. A
task is *stalled* if it has waited for the same thing in several samples in a row, unless it is *idle*, which means that
it waits for work. A *job* is a function that a task runs in a thread, nearly always because it uses the disk.

`docs/design/daemon.md` gives the reasons for this design.
"""
