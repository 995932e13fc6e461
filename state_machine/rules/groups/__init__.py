"""Rules for groups: members and roles, join requests, and settings."""
