"""A seeded, deterministic simulation of folder sync."""
