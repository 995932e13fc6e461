"""Tracker services for peers: announcements, leases, swarm samples and the relay."""
