"""The page: a web page on this machine that shows what the peer does, and controls it.

The peer's process serves it on 127.0.0.1. The verb `open_page` returns its address, for `trimaran ui`.

    browser   static/app.js        draws the page from documents, and sends what the user does
      ↕ HTTP  server.py            checks who asks (access.py), and sends the documents and their changes
              board.py             the documents: one for each group, file and transfer
              transfers.py         writes the documents of downloads, shares and followed groups
              groups.py            writes the documents of groups, files and trackers
              clusters.py          writes the documents of groups in the home's other clusters
              downloads.py         runs the downloads that begin on the page
              browsing.py          lists shared folders, and the folders of this computer
              actions.py           does what the user asked for, with the same verbs as the commands
              previews.py          sends the bytes of a group's file, as a picture, sound, video or plain bytes
              local_files.py       the actions for the trash, conflicts, and "Show in folder" (file_manager.py)
              write_locations.py   decides where these actions may write

While no browser shows the page, nothing is read for it.
"""
