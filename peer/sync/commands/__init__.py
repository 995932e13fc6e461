"""Turns the user's commands into state for the planner."""
