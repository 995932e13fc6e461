"""What this device knows about its working copies and synced folders."""
