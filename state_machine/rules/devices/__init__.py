"""Rules for peers, access keys, swarm announcements, replicas and sync reports."""
