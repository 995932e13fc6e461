"""Replicas: content stores that hold a group's shares with their history, so that any one device may fail.

From the top down, `Replicas` has the commands, `Replica` reconciles one group with the trackers' assignments,
and `ReplicaDownloads` fetches versions. `Inventory` decides what may be deleted, and `ObjectStore` changes
the disk.
"""
