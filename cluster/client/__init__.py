"""The client for the tracker cluster's HTTP API, with failover. `TrackerClient` is the entry point."""
