"""Send links: trackerless swarms in which anyone who has the link can download and seed one file or folder.

The CA, the token signing key and the rendezvous keys are all derived from the link's secret. `SendLinkTrackers`
stands in for the tracker client, so the rest of the peer works as it does in a cluster.
"""
