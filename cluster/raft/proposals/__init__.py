"""The write path: batching client commands, forwarding them to the leader, and reporting their outcomes."""
