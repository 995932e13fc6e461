"""Log compaction (Raft paper, 7): creating snapshots, sending them to followers, and installing them."""
