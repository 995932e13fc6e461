"""The interface of `trimaran.system` on Linux and macOS. The docstrings here specify it for every system."""
