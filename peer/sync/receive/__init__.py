"""Brings versions to the disk. `receiver` runs the stages `merge`, `fetch` and `place` in that order.

`job` has the data that they pass on. `guards` and `consent` restrict a plan, `check` and `hook` run the user's commands
before and after it, and `manifest_search` finds the manifests of versions whose authors may be offline.

The merge stage can already change the disk, because local changes follow the version's moves. A two-way folder then takes
the version as its base, so that it can publish during the download. The reconciler interrupts the download for that.
"""
