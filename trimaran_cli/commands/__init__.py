"""The commands, one module for each subject. They read arguments, call the peer or the trackers, and print the answer."""
