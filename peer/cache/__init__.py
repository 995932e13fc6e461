"""The daemon's side of the version cache: downloads versions into it, and serves them to other peers.

`trimaran/version_cache.py` describes the directory. Several homes of one operating-system user may share it, also
from several machines and clusters, so a version in it proves only what its record says.
"""
