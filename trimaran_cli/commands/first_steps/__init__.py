"""The commands of the first minute: from nothing to a file that another person has."""
