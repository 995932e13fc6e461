"""The commands for public links and send links, whose recipients need no account."""
