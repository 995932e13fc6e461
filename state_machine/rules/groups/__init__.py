"""Rules for groups: their members, the requests to join them, and what their owners allow."""
