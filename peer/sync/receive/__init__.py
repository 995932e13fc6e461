"""Brings versions to the disk. `update` runs the stages `merge`, `fetch` and `place` in that order."""
