"""The sync engine, which serves `get`, `share` and all sync modes.

ARCHITECTURE.md describes its stages, and `SyncEngine` connects them. Components must be called on the event loop. A
function whose docstring says "Blocks" runs in a worker thread instead. These parts import only from the rows below them:

    commands, status    Turn commands into state, and state into reports.
    reconciler          Runs, interrupts and retries steps.
    binding, rewind     Change which share a working copy has; handle the files that are out of date and not edited.
    receive, publish    Bring a version to the disk; turn local files into a version.
    top_level           Creates the working copies of synced folders, and renames those of a group folder.
    scan                Finds local changes.
    private_paths       Keeps the group's changes from exposing secret, ignored or excluded files.
    privacy             Decides which local entries may leave the device.
    state               Working copies, their settings and their scan results.
    planning            Pure rules: the planner, the next version, moves and divergent versions.

Ignore files belong to the group, and limit only publishing. Exclusions (`Selector`) belong to the device, and apply in both
directions. Each step looks only at the changed paths; see docs/design/storage.md.
"""
