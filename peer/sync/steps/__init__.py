"""The steps that the planner chooses. The reconciler runs at most one at a time for each working copy.

A step may be cancelled at any `await`, and raises `TrimaranError` or `OSError` if it fails.
"""
