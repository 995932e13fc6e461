"""A seeded, deterministic simulation of folder sync, with three to five devices and one share.

The real code makes every decision: the planner, the status function, the three-way merge of both directions, and the
tracking of settled changes. Disks, the network, the trackers and the execution of steps are models.
"""
