"""Rules for shares and their version histories."""
