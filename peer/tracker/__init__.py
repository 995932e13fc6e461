"""A peer's side of the tracker protocol: announces, credentials and the group watch. See `TrackerAgent`."""
