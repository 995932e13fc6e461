"""The pure part of the sync engine: the inputs of a decision, the planner and the merge. No I/O."""
