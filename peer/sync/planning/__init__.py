"""The pure part of the sync engine, which does no I/O.

`situation` has the planner's input and the steps. `planner` chooses a step, with the rules of each mode in `modes`, the
choice of a version in `versions`, and the reasons for doing nothing in `statuses`. The other modules are calculations
that the steps use: `next_version`, `moves`, `divergence`, `losses` and `published_losses`.
"""
