"""The commands for cluster operators: running nodes, monitoring, administration and recovery."""
