"""Downloads: bringing a copy on this machine to a version of the group.

`get`, selections, `--replace` and `follow` all take this way: `manager` takes the command and gets the manifest, `runner`
plans the update, collects the new files and puts them in place, and `driver` sends the requests to other peers.
`download.py` has the state of one download, and `room.py` decides whether it fits.
"""
