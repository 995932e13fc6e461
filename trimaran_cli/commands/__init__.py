"""The commands, one module for each subject. They read arguments, call a verb, and print the answer."""
