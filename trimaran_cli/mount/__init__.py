"""The read-only file system of `trimaran mount`, which is a client of the daemon. See docs/design/storage.md."""
