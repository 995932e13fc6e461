"""Followed groups: what is shared in them arrives by itself.

`rules.py` decides which of a group's files (`group_files.py`) arrive. `follower.py` has them downloaded, in the order of
`line.py`, and renamed. `mirror.py` finds local changes. `commands.py` runs the user's command after each version, and
`reporter.py` tells the trackers how far this peer is (`standings.py`).
"""
