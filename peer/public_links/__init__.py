"""Public links: HTTP downloads of a group's files for people who have no account and no Trimaran."""
