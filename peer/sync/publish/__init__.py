"""Turns local files into versions. `changes`, `divergent` and `share` build a manifest, and `sender` sends it."""
