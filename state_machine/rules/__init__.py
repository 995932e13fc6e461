"""The rules: one deterministic function per command, which either changes the state or rejects the command.

A rule has the signature `(state, command, draft)`, and runs in a transaction. If it raises, all its writes
and events are rolled back, so it may write first and validate afterwards. It must not read a clock, do I/O or
depend on the order of rows, because every node has to reach the same state.
"""
