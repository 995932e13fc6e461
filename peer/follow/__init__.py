"""Followed groups: what is shared in them arrives by itself.

`rules.py` decides which files arrive, and `follower.py` has them downloaded and renamed.
"""
