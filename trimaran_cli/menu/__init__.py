"""The menu that `trimaran` without arguments opens on a terminal. Each choice runs a command."""
