"""The network transport between Raft nodes: length-prefixed msgpack over TCP with mutual TLS."""
