"""Downloads and range reads: fetching the files of a version from other peers.

A `Download` fetches files into a staging folder. Its caller then moves them into place.
A `Reading` fetches byte ranges into the read cache. Both use a `DownloadDriver` to request pieces, and
`DownloadQueue` decides which downloads may run.
"""
