"""The commands for the operators of a cluster: its nodes, its state, its operators, and recovery."""
