"""The CLI's entry point: argument parsing, dispatch and error reporting."""
