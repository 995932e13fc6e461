"""From a command line to an exit code: parsing, running the command, reporting errors."""
