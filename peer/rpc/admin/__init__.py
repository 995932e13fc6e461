"""RPC handlers for accounts, devices, groups, invites, replicas and the daemon itself."""
