"""Creates and renames whole working copies, which are the top-level entries of a group folder."""
