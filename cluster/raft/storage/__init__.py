"""Persistent storage for a Raft node: the write-ahead log, called the journal, and the snapshot files."""
