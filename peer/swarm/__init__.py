"""The peer-to-peer protocol: swarm state, control connections, piece transfer and token authorization."""
