"""The interactive menu, which `trimaran` opens on a terminal when it gets no command."""
