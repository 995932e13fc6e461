"""The tracker node as a process: configuration, data folder, start-up and shutdown. See `run_node`."""
