"""The embedded tracker: a tracker node in the user's home, which the daemon creates and supervises."""
