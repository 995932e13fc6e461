"""The commands that save the cluster's state, and begin a new cluster with it. `tracker.py` and `cluster.py` register them."""
