"""A port on the router of this machine's network, so that peers outside can connect directly."""
