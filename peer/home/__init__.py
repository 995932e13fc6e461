"""The home: the folder with a peer's persistent state, such as its key, its login and its state database."""
