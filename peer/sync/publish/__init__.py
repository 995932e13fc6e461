"""Turns local files into versions. `changes`, `divergent` and `share` build a manifest, and `sender` sends it.

An automatic publish (`changes`) hashes the settled changes (`hashing`), lets `loss_guard` hold an accident, and applies
the rest to the base. `share` publishes a whole working copy by hand, after `replace_guard` has compared it with the head.

An edit of an outstanding path is left out, without an error. When the group's file arrives, the update turns the edit
into a conflict copy. If it does not arrive soon, a later publish gives the group's file the conflict name instead.

History is per file (docs/design/sync.md). `capture` copies the published content into the history store as
*snapshots*, because the user will overwrite the files. `retention` tells the trackers which versions they may prune.
"""
