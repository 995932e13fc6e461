"""Serving content to other peers, and the tracker operations that sync, downloads and replicas share.

`offers` derives what this peer offers, and `server` serves it. `fetcher` gets manifests and chunk lists from
other peers, `publish` adds a version on the trackers, and `cleanup` deletes what is no longer needed.
"""
