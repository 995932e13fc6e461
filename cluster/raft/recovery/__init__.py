"""Recovery of a node's data folder at startup, and offline access to it for disaster recovery."""
