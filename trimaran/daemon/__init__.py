"""Starting, stopping and calling the local daemon."""
