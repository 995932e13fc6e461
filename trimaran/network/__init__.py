"""Networking helpers shared by trackers and peers: connection limits, addresses, ports and backoff."""
