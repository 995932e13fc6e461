"""Declarations of the RPC methods, grouped by namespace. The daemon has one handler for each."""
