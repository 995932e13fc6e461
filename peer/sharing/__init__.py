"""Serving content to other peers, and the tracker operations that sync, downloads and replicas share."""
