"""The `trimaran` program: its commands, its menu and its demo. They parse, ask and print, and call the library."""
