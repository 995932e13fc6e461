"""A seeded, deterministic simulation of folder sync.

The product's own engines and tracker service run in one process. Only their surroundings are simulated: time,
threads, the network, disk faults and users. The simulation patches the standard library permanently, so it needs a
process of its own.
"""
