"""Pins the messages of the peer protocol, which docs/reference/peer-protocol.md specifies."""

from __future__ import annotations

from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from golden_files import archive_bytes, assert_matches_golden, extract_bytes
from samples import FILES, GROUP, LARGE_FILE, PEER_ID, chunks_of, manifest_of, open_store
from type_descriptions import describe_types

from cluster.api.certificates import peer_id_from_key
from cluster.api.tokens import _TokenPayload
from peer.download.driver import RetryAfter
from peer.home.records import WorkingCopy
from peer.sharing.fetcher import _lists_decoder
from peer.storage.rows import Row, Signature
from peer.swarm import messages as m
from peer.swarm.pieces import read_lists, read_piece, unpack

MANIFEST_ID = "1" * 64
ADDRESSES = ["https://ana.example:1"]
PIECES = 20
FEW_PIECES, MANY_PIECES = 0b1001, 0b1011_1111_1111
FRAMES: dict[str, m.Frame] = {
    "hello": m.Hello(peer_id=PEER_ID, token="example", addresses=ADDRESSES, have=b"\x80", version="1.0"),
    "have as indices": m.have_frame(FEW_PIECES, PIECES),
    "have as a bitmap": m.have_frame(MANY_PIECES, PIECES),
    "pex": m.PexFrame(peers=[m.PexPeer(peer_id=PEER_ID, addresses=ADDRESSES, complete=True)]),
    "token": m.TokenFrame(token="example"),
    "gone": m.GoneFrame(),
}
REQUESTS = {
    "pages request": m.PagesBody(pages=[0, 2]),
    "lists request": m.ListsBody(files=[0, 3]),
    "piece request": m.PieceBody(ranges=[(0, 11)], compress=False),
    "next request": m.NextBody(want=b"\xc0", in_part=b"\x40"),
    "verify request": m.VerifyBody(files=[(bytes(range(32)), 11)], offset=5),
    "verify response": m.Verified(intact=[True, False], offset=5),
}


def responses(folder: Path) -> dict[str, bytes]:
    """Return a seeder's responses to the requests for chunk lists and for a piece."""
    manifest = manifest_of(FILES)
    copy = WorkingCopy(id=1, user="ana", group=GROUP, name="plans", path=str(folder / "plans"))
    rows = {}
    for entry in manifest.files:
        path = folder / "plans" / entry.path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(FILES[entry.path])
        rows[f"plans/{entry.path}"] = Row(entry.file_hash, Signature.from_stat(path.stat()))
    with open_store(folder / "home", copy) as store:
        store.save_manifest(manifest)
        store.database.put_copy(copy)
        store.index.apply_row_changes(copy, rows)
        store.index.chunks.put_chunk_lists(GROUP, [chunks_of(LARGE_FILE)])
        piece = read_piece(store, (GROUP, manifest.id), 0, [(0, 11)], compresses=False)
        return {
            "lists response": read_lists(store, GROUP, manifest.id, [0, 3]),
            "piece response": bytes(piece.body),
        }


def test_the_types_of_peer_messages_are_unchanged() -> None:
    types = {
        "frame": m.Frame,
        **{name: type(body) for name, body in REQUESTS.items()},
        "429 response": RetryAfter,
        "token claims": _TokenPayload,
    }
    assert_matches_golden("peer_protocol_types.txt", describe_types(types))


def test_peer_messages_are_written_as_before(tmp_path: Path) -> None:
    samples = {
        "peer id": peer_id_from_key(ec.derive_private_key(1, ec.SECP256R1()).public_key()).encode(),
        "path": m.swarm_path(MANIFEST_ID, "pieces/7").encode(),
        **{name: m.encode(frame) for name, frame in FRAMES.items()},
        **{name: msgspec.msgpack.encode(body) for name, body in REQUESTS.items()},
        **responses(tmp_path),
    }
    assert_matches_golden("peer_protocol.txt", archive_bytes(samples))


def test_the_golden_peer_messages_are_decoded(golden_protocols: Path) -> None:
    samples = extract_bytes(golden_protocols / "peer_protocol.txt")
    path = m.SWARM_PATH.fullmatch(samples["path"].decode())
    assert path is not None and path.groups() == (MANIFEST_ID, "pieces", "7")

    assert {name: m.decode(samples[name]) for name in FRAMES} == FRAMES
    assert m.have_mask(m.decode(samples["have as indices"]), PIECES) == FEW_PIECES
    assert m.have_mask(m.decode(samples["have as a bitmap"]), PIECES) == MANY_PIECES
    for name, body in REQUESTS.items():
        if name.startswith("verify") and golden_protocols.name == "1.2.0":
            continue
        assert msgspec.msgpack.decode(samples[name], type=type(body)) == body

    assert _lists_decoder.decode(samples["lists response"]) == [b"", chunks_of(LARGE_FILE).encoded]
    parts = unpack(memoryview(samples["piece response"]), manifest_of(FILES), is_compressed=False)
    assert [(offset, bytes(data)) for offset, data in parts] == [(0, b"true\nhello\n")]
