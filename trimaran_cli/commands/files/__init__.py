"""Commands for shares, transfers, sync, replicas and links."""
