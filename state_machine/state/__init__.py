"""The replicated state: rows, tables, derived indexes, the idempotency cache and snapshots."""
