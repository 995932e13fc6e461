"""The tracker service: the layer between the HTTP API and the replicated state machine."""
