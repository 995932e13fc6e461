"""The program that seeds the torrent of one guest link with libtorrent. It only reads the shared files.

`peer/guests/seeding.py` starts it. It reads a `Seed` (`messages.py`) from stdin, and prints its port. Each further line of
stdin is the address of a guest, to which it connects, because some guests cannot reach it. It ends with stdin.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import libtorrent
import msgspec

from peer.torrent.compact import Address
from peer.torrent.downloader import SETTINGS
from peer.torrent.messages import Seed

_FORCED_ENCRYPTION = {"in_enc_policy": 0, "out_enc_policy": 0, "allowed_enc_level": 2}


def main() -> None:
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Seed)
    path, encoded = Path(request.path), Path(request.torrent).read_bytes()
    params = libtorrent.load_torrent_buffer(encoded)
    params.save_path = str(path.parent)
    # The share may have another name on this disk than in the torrent.
    files = libtorrent.bdecode(encoded)[b"info"].get(b"files", [{b"path": []}])
    params.renamed_files = {
        index: str(path / b"/".join(file[b"path"]).decode()) for index, file in enumerate(files)
    }
    flags = libtorrent.torrent_flags
    # Seed mode hashes each piece when it is first requested. Upload mode never downloads, so it changes no file.
    params.flags = (params.flags | flags.seed_mode | flags.upload_mode) & ~(flags.auto_managed | flags.paused)
    params.upload_limit = min(request.up_bytes_per_second, 2**31 - 1) or -1
    host = f"[{request.host}]" if ":" in request.host else request.host
    listen = {"listen_interfaces": "0.0.0.0:0" if host == "[::]" else f"{host}:0"}
    session = libtorrent.session(SETTINGS | listen | (_FORCED_ENCRYPTION if request.is_encrypted else {}))
    torrent = session.add_torrent(params)
    print(session.listen_port(), flush=True)
    for line in sys.stdin.buffer:
        torrent.connect_peer(msgspec.json.decode(line, type=Address))
    os._exit(0)


if __name__ == "__main__":
    main()
