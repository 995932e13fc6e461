"""What `start` keeps running for a home: its peer, its tracker if it has one, and the service that starts both at login."""
