"""Disaster recovery: creates a new cluster from a surviving node's data folder or from a saved snapshot."""
