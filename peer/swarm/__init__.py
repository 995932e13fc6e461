"""The swarm of one version of a shared file: its peers, the connections and requests between them, and who may take part."""
