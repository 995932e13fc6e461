"""The Raft algorithm: leader election, log replication and commitment.

docs/design/raft.md maps the paper's sections to the modules, and lists the defects of PySyncObj.
"""
