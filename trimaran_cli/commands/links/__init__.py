"""Commands for links: files for people without a cluster, and without Trimaran."""
