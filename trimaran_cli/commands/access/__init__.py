"""Commands for accounts, devices, groups, invites and keys."""
