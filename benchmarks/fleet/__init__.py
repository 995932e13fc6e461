"""The fleet benchmark: the load that thousands of simulated peers put on three real trackers."""
