"""The daemon's RPC handlers: the server side of the methods that the client library declares.

A handler is an async function marked with `@handles`. It receives the `Host` and the method's arguments. The
dispatcher validates the arguments, calls the handler, and converts any exception to a `TrimaranError`.
"""
