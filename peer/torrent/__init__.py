"""BitTorrent support: downloads magnet links and torrent files with libtorrent, in a subprocess."""
