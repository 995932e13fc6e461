"""NAT traversal: port mapping on the local router, so that outside peers can connect directly."""
