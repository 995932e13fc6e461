"""The Raft algorithm: leader election, log replication and commitment.

PySyncObj 0.3.17 applies the rules in figure 2 of the Raft paper. This package adds what the library lacks and
corrects its defects, which the manual's page on Raft lists.
"""
