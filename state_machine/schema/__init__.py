"""Plain types that commands, rules and API responses share. Nothing here reads the state."""
