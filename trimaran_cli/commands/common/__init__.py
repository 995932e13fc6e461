"""Parameter types, prompts and input helpers that commands share."""
