"""The tracker service: the layer between the HTTP API and the replicated state machine.

`Service` is the entry point. The other modules are its parts: authentication, rate limits, peer leases, event
streams and background maintenance.
"""
