"""Sharing: what this peer offers to its groups, and how it serves other peers.

`catalog` knows all copies and offers.
`publisher` takes what the user shares, and `folder_watch` its changes.
`source_watch` and `inspection` find out whether files have changed, and `group_changes` applies what the trackers say.
`listener` limits the connections of other peers, `server` answers their requests, and `uploads` sends the answers.
"""
