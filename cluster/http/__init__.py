"""The tracker's HTTP API.

The server module manages connections, and `Dispatcher` takes each request through authentication, rate limits
and validation to its handler. The handlers are grouped by resource.
"""
