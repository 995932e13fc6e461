"""The daemon's RPC handlers: the server side of the methods that the client library declares."""
