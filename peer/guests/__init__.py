"""Guest links: files of a group for people outside it, who need nothing but a browser.

The engine (`session/engine.py`) makes `GuestLinks`, and asks it to check all links whenever a right may have changed.

    server.py         answers the requests of guests: the page of a link, and files with ranges
    pages.py          the pages that a browser shows
    torrent_file.py   writes the .torrent of a link
    links.py          which links there are, how long each counts, and what ends it
"""
