"""The sync engine, which serves `get`, `share` and all sync modes.

It works like a Kubernetes controller. The reconciler observes the group (`GroupView`) and the disk
(`DiskState`), asks a pure planner for the next step of each working copy that may have changed, and runs that
step. The sync status is derived from the same observations.
"""
