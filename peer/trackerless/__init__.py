"""Swarms without trackers: whoever has the link to a file can get it, and passes it on.

Everything follows from the link's secret. So the rest of the peer works as in a cluster: `file_link_trackers.py` answers what
it asks the trackers.
"""
