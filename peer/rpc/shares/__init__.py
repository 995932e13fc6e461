"""RPC handlers that share, download, browse and sync files."""
