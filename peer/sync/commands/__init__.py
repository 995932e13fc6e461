"""Turns the user's commands into state for the planner.

Commands raise `TrimaranError`, and `OSError` if a disk is full or fails.
"""
