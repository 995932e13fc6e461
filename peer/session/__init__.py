"""The state of a locked home: the logged-in account and the engine that transfers files.

Start with `LocalSession`, which RPC handlers reach through their `Host`. Only one process at a time has a home open.
"""
