"""The daemon: its entry point, its lifecycle, and the control socket on which it handles the calls of clients."""
