"""Downloads and range reads: fetching the files of a version from other peers.

A `Download` brings files into a staging folder, and its caller, which is sync or a replica, moves them into place.
`queue` decides which downloads run, `space` whether they fit, and `driver` sends the requests for pieces.
"""
