"""The `trimaran` program: commands, interactive menu and demo. They parse, prompt and print, and call the library."""
