"""Tracker services for peers: announcements, leases, swarm samples, reachability checks and the relay."""
