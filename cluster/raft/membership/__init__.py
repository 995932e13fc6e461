"""Cluster membership: the active configuration, membership changes and leadership transfer."""
